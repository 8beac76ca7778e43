// Fetches, adds and removes annotations (notes on charts).
import { z } from "zod";
import { request } from "./client/request";

const annotationSchema = z.object({
  id: z.string(),
  text: z.string(),
  at: z.string(),
  until: z.string().nullable(),
  link: z.string().nullable(),
  by: z.string().nullable(),
});
export type Annotation = z.infer<typeof annotationSchema>;
export const annotationsSchema = z.object({ data: z.array(annotationSchema) });
export type Annotations = z.infer<typeof annotationsSchema>;
export const annotations = (signal?: AbortSignal) =>
  request("/v1/annotations", annotationsSchema, signal ? { signal } : {});
export const addAnnotation = (note: { text: string; at: string }) =>
  request("/v1/annotations", annotationSchema, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(note),
  });
export const removeAnnotation = (id: string) =>
  request(`/v1/annotations/${encodeURIComponent(id)}`, annotationSchema, { method: "DELETE" });
