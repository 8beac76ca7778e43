// Notes that people and scripts write, such as "release 4.2": every chart shows those of its time.
import { useQuery } from "@tanstack/react-query";
import { annotations } from "../api/annotations";
import { isGuest } from "../api/client/session";

const POLL_MS = 30_000;
/** What a chart has room for; the whole text is beside the pointer. */
const NAME_CHARS_MAX = 24;
/** Names that are nearer to each other than this share of the chart would cover each other. */
const ROOM = 0.18;

export interface Note {
  id: string;
  atMs: number;
  /** Of what took some time. */
  untilMs: number | null;
  text: string;
  link: string | null;
  /** What stands at its mark; none where there is no room. */
  name: string | null;
}

/** Those between the first step and the end of the last one. */
export function useNotes(times: readonly number[], stepMs: number): Note[] {
  const all = useQuery({
    queryKey: ["annotations"],
    queryFn: ({ signal }) => annotations(signal),
    refetchInterval: POLL_MS,
    retry: false,
    // They are for those who belong to the team.
    enabled: !isGuest(),
  });
  const [first, last] = [times[0], times.at(-1)];
  if (first === undefined || last === undefined) return [];
  const notes = (all.data?.data ?? []).map(({ id, text, link, at, until }) => {
    return {
      id,
      text,
      link,
      atMs: Date.parse(at),
      untilMs: until === null ? null : Date.parse(until),
    };
  });
  return named(
    notes.filter(({ atMs, untilMs }) => atMs < last + stepMs && (untilMs ?? atMs) >= first),
    last + stepMs - first,
  );
}

/** By time, with names as far as they have room. */
export function named(notes: Omit<Note, "name">[], spanMs: number): Note[] {
  let free = Number.NEGATIVE_INFINITY;
  return notes.map((note) => {
    if (note.atMs < free) return { ...note, name: null };
    free = note.atMs + ROOM * spanMs;
    const { text } = note;
    return {
      ...note,
      name: text.length > NAME_CHARS_MAX ? `${text.slice(0, NAME_CHARS_MAX - 1)}…` : text,
    };
  });
}

/** What stands beside the pointer: of the step that it is over. */
export const notesAt = (
  notes: readonly Note[] | undefined,
  startMs: number,
  stepMs: number,
): Note[] =>
  (notes ?? []).filter(
    ({ atMs, untilMs }) => atMs < startMs + stepMs && (untilMs ?? atMs) >= startMs,
  );
