// Finds and labels the notes (annotations) in a chart's time range. People and scripts write them,
// for example "release 4.2".
import { useQuery } from "@tanstack/react-query";
import { annotations } from "../api/annotations";
import { isGuest } from "../api/client/session";

const POLL_MS = 30_000;
/** Maximum length of a label on a chart; the tooltip has the full text. */
const NAME_CHARS_MAX = 24;
/** Labels closer together than this fraction of the chart would overlap. */
const ROOM = 0.18;

export interface Note {
  id: string;
  atMs: number;
  /** The end time, if the note covers a period. */
  untilMs: number | null;
  text: string;
  link: string | null;
  /** The label at the note's marker; null if there is no room. */
  name: string | null;
}

/** Returns the notes between the first step and the end of the last one. */
export function useNotes(times: readonly number[], stepMs: number): Note[] {
  const all = useQuery({
    queryKey: ["annotations"],
    queryFn: ({ signal }) => annotations(signal),
    refetchInterval: POLL_MS,
    retry: false,
    // Guests do not see notes.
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

/** Sorts notes by time and labels those that have room for it. */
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

/** Returns the notes to show in the tooltip of the hovered step. */
export const notesAt = (
  notes: readonly Note[] | undefined,
  startMs: number,
  stepMs: number,
): Note[] =>
  (notes ?? []).filter(
    ({ atMs, untilMs }) => atMs < startMs + stepMs && (untilMs ?? atMs) >= startMs,
  );
