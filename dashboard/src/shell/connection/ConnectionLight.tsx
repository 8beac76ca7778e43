import { Tooltip } from "radix-ui";
import { POLL_MS } from "../../api/answers/useAnswer";
import { clock } from "../../lib/format";
import { useView } from "../../search/useView";
import { type Light, useConnection } from "./useConnection";

/** Each has its shape and its word: the colour is not needed to tell them apart. */
const LOOK: Record<Light, { tone: string; shape: "circle" | "triangle" | "cross" }> = {
  green: { tone: "text-good", shape: "circle" },
  yellow: { tone: "text-warn", shape: "triangle" },
  red: { tone: "text-bad", shape: "cross" },
};
const PATHS = {
  circle: "M6 1a5 5 0 1 0 0 10a5 5 0 1 0 0-10z",
  triangle: "M6 .5L12 11.5H0z",
  cross: "M2 0L6 4L10 0L12 2L8 6L12 10L10 12L6 8L2 12L0 10L4 6L0 2z",
};

export function ConnectionLight() {
  const { light, word, reason, isPushed, lastAnswerMs } = useConnection();
  const { tz } = useView();
  const { tone, shape } = LOOK[light];
  const more =
    light === "red"
      ? lastAnswerMs
        ? `; the last answer came at ${clock(lastAnswerMs, tz)}`
        : ""
      : isPushed
        ? "; changes come at once"
        : `; asked every ${POLL_MS / 1_000} s`;
  return (
    <Tooltip.Provider delayDuration={150}>
      {/* Outside the button: content inside is read only as its name, with no live updates. */}
      <span role="status" className="sr-only">
        {word}
      </span>
      <Tooltip.Root>
        <Tooltip.Trigger asChild>
          <button
            type="button"
            className="inline-flex items-center gap-2 rounded-full border border-line px-3 py-1 text-xs"
            data-light={light}
            aria-label={`${word}: ${reason}`}
          >
            <svg
              aria-hidden
              viewBox="0 0 12 12"
              className={`size-2.5 fill-current ${tone}`}
              data-shape={shape}
            >
              <path d={PATHS[shape]} />
            </svg>
            <span>{word}</span>
            <span className="sr-only">: {reason}</span>
          </button>
        </Tooltip.Trigger>
        <Tooltip.Content
          side="bottom"
          sideOffset={6}
          collisionPadding={12}
          className="z-20 max-w-72 rounded-md border border-line bg-surface px-3 py-2 text-xs shadow-lg"
        >
          {reason}
          {more}
        </Tooltip.Content>
      </Tooltip.Root>
    </Tooltip.Provider>
  );
}
