// Event fields that can be used for filtering and for grouping people.
import { queryOptions } from "@tanstack/react-query";
import { propertiesOf } from "../events/events";

/** Fields of every event. */
export const DIMENSIONS = ["source", "device_type", "country_code"];

export const propertiesQuery = (event: string) =>
  queryOptions({
    queryKey: ["properties", event],
    queryFn: ({ signal }) => propertiesOf(event, signal),
    enabled: event !== "",
    retry: false,
  });
