// Event fields that can be used for filtering and for grouping people.
import { queryOptions } from "@tanstack/react-query";
import type { View } from "../../search/view";
import { propertyInQuery } from "../events/fieldNames";
import { saidQuery } from "../events/properties";

/** Fields of every event. */
export const DIMENSIONS = ["source", "device_type", "country_code"];

export const propertiesQuery = (event: string, view: View, tz: string) =>
  queryOptions({
    ...saidQuery(event, view, tz),
    select: ({ names }) => names.map(propertyInQuery),
    enabled: event !== "",
  });
