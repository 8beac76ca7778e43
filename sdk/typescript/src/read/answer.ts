// The types of a node's answers, and their validation. An answer without the documented shape is
// reported as an error, so that no wrong number is drawn.

/** The time that a number is for. */
export interface Covered {
  from: string;
  to: string;
}

/** How far an answer can be trusted. */
export interface Receipt extends Covered {
  complete: boolean;
  /**
   * The range read differs slightly from the one requested, because no finer windows are kept
   * there.
   */
  rounded?: boolean | undefined;
  /** The earlier range of a comparison. */
  compared?: Covered | undefined;
  shards: { asked: number; answered: number };
  /** Since when the data is kept, if the answer is incomplete because it reaches further back. */
  kept_since?: string | undefined;
  /**
   * Times that are missing because their files were archived. `restore` is the command that brings
   * back the first of an entry's `files`.
   */
  archived?: (Covered & { restore: string; files: number })[] | undefined;
  /**
   * Times that a metric has not counted, because their events arrived before it was defined.
   * `backfill` is the command that counts them.
   */
  uncounted?: (Covered & { metric: string; backfill: string })[] | undefined;
  /** The time in which events may be missing, because data was lost for good. */
  lost?: Covered | undefined;
  /** Set if raw events were read, and those of forgotten people may be missing. Metrics count them. */
  lacks_forgotten?: boolean | undefined;
  watermark: string | null;
  /** Windows before the watermark that late events have opened again. */
  late_open?: { windows: number; oldest: string } | null | undefined;
  freshness_ms: number | null;
  /** Relative error by value name; 0 is exact, and 1 is 100 % or more. */
  error: Record<string, number>;
  sampled: number;
  other_share: number;
  sources: string[];
  grain: string | null;
  cache_age_ms: number | null;
  took_ms: number;
}

/** Values by aggregate name; null if there is no value. */
export type Values = Record<string, number | null>;

export interface Row {
  /** Start of the step. */
  time?: string | undefined;
  group?: Record<string, string | null> | undefined;
  /** Marks the row that combines all groups outside the `top` ones. */
  rest?: boolean | undefined;
  values: Values;
  /** The range that the values cover, if it differs from the one requested. */
  covers?: Covered | undefined;
  /** The same row of the compared period, at its own time. */
  compare?: { time?: string | undefined; values: Values } | null | undefined;
}

export interface Answer {
  data: Row[];
  cursor?: string | null | undefined;
  receipt: Receipt;
}

export interface ProblemBody {
  title: string;
  status: number;
  detail?: string | undefined;
  code: string;
  request_id?: string | undefined;
  field?: string | undefined;
  did_you_mean?: string | undefined;
  suggested_step?: string | undefined;
  retry_after_ms?: number | undefined;
}

type Fields<T> = { [K in keyof T]?: unknown };
const isObject = <T = Record<string, unknown>>(value: unknown): value is Fields<T> =>
  typeof value === "object" && value !== null && !Array.isArray(value);
const isText = (value: unknown) => typeof value === "string";
const isNumber = (value: unknown) => typeof value === "number";

const areValues = (values: unknown): values is Values =>
  isObject(values) && Object.values(values).every((value) => value === null || isNumber(value));

export const isRow = (row: unknown): row is Row =>
  isObject<Row>(row) &&
  areValues(row.values) &&
  (row.time === undefined || isText(row.time)) &&
  (row.group === undefined || isObject(row.group)) &&
  (!row.compare || (isObject<Row>(row.compare) && areValues(row.compare.values)));

export const isReceipt = (receipt: unknown): receipt is Receipt =>
  isObject<Receipt>(receipt) &&
  typeof receipt.complete === "boolean" &&
  isText(receipt.from) &&
  isText(receipt.to) &&
  isObject<Receipt["shards"]>(receipt.shards) &&
  isNumber(receipt.shards.asked) &&
  isNumber(receipt.shards.answered) &&
  isObject(receipt.error) &&
  Array.isArray(receipt.sources) &&
  isNumber(receipt.sampled) &&
  isNumber(receipt.other_share);

export const isAnswer = (body: unknown): body is Answer =>
  isObject<Answer>(body) &&
  Array.isArray(body.data) &&
  body.data.every(isRow) &&
  isReceipt(body.receipt);

/**
 * Validates an answer. A named query may return a current value besides its rows; this becomes a
 * row without a time.
 */
export function answerOf(body: unknown): Answer {
  if (!isAnswer(body)) throw new Error("this is no answer of a node");
  const { now } = body as { now?: unknown };
  return isRow(now) ? { ...body, data: [{ values: now.values }, ...body.data] } : body;
}

export const isProblem = (body: unknown): body is ProblemBody =>
  isObject<ProblemBody>(body) && isText(body.title) && isNumber(body.status) && isText(body.code);
