// JSON.parse rounds integers beyond 2^53, which turns a 64-bit id into another one.

/** An integer that keeps its digits, as text and in JSON. */
export class LongInteger {
  readonly digits: string;

  constructor(digits: string) {
    this.digits = digits;
  }

  toString(): string {
    return this.digits;
  }

  toJSON(): unknown {
    return (JSON as { rawJSON?: (text: string) => unknown }).rawJSON?.(this.digits) ?? this.digits;
  }
}

/** A reviver for `JSON.parse`. Older browsers do not pass the source text, and still round. */
export function keepDigits(_key: string, value: unknown, context?: { source?: string }): unknown {
  if (typeof value !== "number" || Number.isSafeInteger(value)) return value;
  const source = context?.source ?? "";
  return /^-?\d+$/.test(source) ? new LongInteger(source) : value;
}

/** Returns the nearest double, or null if the value is not a number. */
export const numberOf = (value: unknown): number | null =>
  typeof value === "number" || value instanceof LongInteger ? Number(value) : null;
