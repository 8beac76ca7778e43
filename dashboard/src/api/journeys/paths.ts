// Fetches paths: the sequences of events that people go through, with the number of people at each
// step.
import { useQuery } from "@tanstack/react-query";
import { z } from "zod";
import { request } from "../client/request";
import { REFETCH_MS, receiptSchema } from "./receipt";

export const pathsSchema = z.object({
  /** One column per step; a null name marks the end of a path. */
  columns: z.array(z.array(z.object({ name: z.string().nullable(), people: z.number() }))),
  links: z.array(
    z.object({
      column: z.number(),
      from: z.string().nullable(),
      to: z.string().nullable(),
      people: z.number(),
    }),
  ),
  receipt: receiptSchema,
});
export type Paths = z.infer<typeof pathsSchema>;

export const usePaths = (asked: string) =>
  useQuery({
    queryKey: ["paths", asked],
    queryFn: ({ signal }) => request(`/v1/paths?${asked}`, pathsSchema, { signal }),
    placeholderData: (old) => old,
    refetchInterval: REFETCH_MS,
    retry: false,
  });
