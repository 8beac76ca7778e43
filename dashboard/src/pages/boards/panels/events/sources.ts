// Works out which events a row or a series of a chart stands for.
import { type Answer, filterFor, type MetricQuery, type Row } from "@tallymesh/react";
import type { Asked } from "../../../../api/dashboards";
import type { Series } from "../../../../charts/model";
import { beforeKey, groupKey, groupLabel, REST } from "../../../explore/question";
import { aggregatesOf, inWords, queryOf, splitList } from "../../questions";

/** One kind of events that a panel counts. */
export interface Source {
  /** The key of the series that draws them. */
  key: string;
  label: string;
  query: MetricQuery;
  /** Says why the number that was clicked is not the length of the list. */
  note?: string | undefined;
  /** `total` for a running total, or the number of steps of a moving average. */
  running?: Asked["running"];
  /** If the events are those of a compared period: the answer that gives its times. */
  comparedIn?: Answer;
}

export const BEYOND_BUDGET =
  "Events beyond the metric's budget are counted as __other__, but listed under their own values.";

const isBeyondBudget = (group: Row["group"]) => Object.values(group ?? {}).includes("__other__");

/** Says why the number of a group is not the length of its list, unless it is. */
export function noteOn(asked: Asked, group: Row["group"]): string | undefined {
  if (isBeyondBudget(group)) return BEYOND_BUDGET;
  if (asked.formula) return "The number comes from a formula. These are the events of one input.";
  const [aggregate] = aggregatesOf(asked);
  if (aggregate === "count" || aggregate === "events") return undefined;
  return `The number (${aggregate}) is computed from these events; it is not their count.`;
}

/** Matches one input of a formula as an answer names it: `sum(purchase{plan:pro}, value)`. */
const TERM = /^(?:[\w.]+\()?(?:"((?:[^"\\]|\\.)*)"|([^{,)]+))(?:\{(.*)\})?/s;

/**
 * Returns the events that a query counts, within `group` if one is given. A formula has a source
 * for each of its inputs, which `row` of its answer names.
 */
export function sourcesOf(key: string, asked: Asked, row?: Row, group?: Row["group"]): Source[] {
  const { formula, ...query } = queryOf(asked);
  const ofGroup = Object.entries(group ?? {}).map(([name, value]) => filterFor(name, value));
  const source = (label: string, metric: string, own: string[] = []): Source => ({
    key,
    label: ofGroup.length ? `${label}: ${groupLabel(group)}` : label,
    note: noteOn(asked, group),
    query: { ...query, metric, filters: [...(query.filters ?? []), ...own, ...ofGroup] },
  });
  if (!formula) return [source(inWords({ ...asked, agg: ["count"] }), asked.metric)];
  const terms = Object.keys(row?.values ?? {}).filter((name) => name !== (asked.name || "value"));
  return terms.map((term) => {
    const [, quoted, plain = "*", filters] = TERM.exec(term) ?? [];
    const own = splitList(filters?.replace(/\\\}/g, "}"));
    return source(term, quoted?.replace(/\\(.)/g, "$1") ?? plain, own);
  });
}

/** Returns the same events in the period that `answer` is compared with. */
export const earlier = (key: string, sources: Source[], answer: Answer | undefined): Source[] =>
  answer?.receipt.compared
    ? sources.map((source) => ({
        ...source,
        key,
        label: `${source.label}, before`,
        comparedIn: answer,
      }))
    : [];

const ofAllGroups = (source: Source): Source => ({
  ...source,
  label: `${source.label}: all groups`,
});

/** Leaves out the `drawn` groups. Filters cannot exclude combinations of several dimensions. */
function without(source: Source, drawn: Row["group"][]): Source {
  const [dimension, ...more] = Object.keys(drawn[0] ?? {});
  const label = `${source.label}: Other`;
  if (dimension === undefined || more.length) {
    const note =
      "With several dimensions, “Other” cannot be listed alone. These are the events of all groups.";
    return { ...source, label: `${label} and the largest groups`, note };
  }
  const others = `!${filterFor(dimension, ...drawn.map((group) => group?.[dimension] ?? null))}`;
  const filters = [...(source.query.filters ?? []), others];
  const note = drawn.some(isBeyondBudget)
    ? `${BEYOND_BUDGET} So they are in this list, too.`
    : source.note;
  return { ...source, label, note, query: { ...source.query, filters } };
}

/** Returns the events behind the row "Other": those of all groups but the `drawn` ones. */
export function sourcesOfOther(asked: Asked, drawn: Row[]): Source[] {
  const groups = drawn.map((row) => row.group);
  return sourcesOf("row", asked).map((source) => without(source, groups));
}

/** Returns the events behind each of the series that `totalSeries` or `groupSeries` made. */
export function sourcesOfSeries(
  asked: Asked,
  series: Series[],
  total: Answer | undefined,
  parts: Answer | undefined,
): Source[] {
  const row = total?.data[0];
  const drawn = series
    .map(({ key }) => parts?.data.find((part) => !part.rest && groupKey(part.group) === key)?.group)
    .filter((group) => group !== undefined);
  const rest = series.some(({ key }) => key === REST) ? sourcesOf(REST, asked, row) : [];
  const sources = drawn.length
    ? [
        ...sourcesOf("all", asked, row).map(ofAllGroups),
        ...drawn.flatMap((group) => sourcesOf(groupKey(group), asked, row, group)),
        ...rest.map((source) => without(source, drawn)),
      ]
    : aggregatesOf(asked).flatMap((name, _, names) => {
        const now = sourcesOf(name, { ...asked, agg: [name] }, row).map((source) =>
          names.length > 1 ? { ...source, label: `${source.label} (${name})` } : source,
        );
        return [...now, ...earlier(beforeKey(name), now, total)];
      });
  return sources.map((source) => ({ ...source, running: asked.running }));
}
