// Shows the outcome of notifications: accepted, rejected (with the channel's response), or being
// retried.
import { Check, Clock3, X } from "lucide-react";
import type { ReactNode } from "react";
import type { Delivery, Incident } from "../../../api/alerts";
import { moment } from "../../../lib/format";

/** The result of a test message, large enough to be noticed right after pressing the button. */
export function TestResult({
  channel,
  test,
}: {
  channel: string;
  test: {
    isPending: boolean;
    data?: { sent: boolean; failure: string | null } | undefined;
    error: Error | null;
  };
}) {
  if (test.isPending) return <Line icon={<Clock3 size={14} />}>Sending a test to {channel} …</Line>;
  if (test.data?.sent) {
    return (
      <Line icon={<Check size={14} />} color="text-good">
        {channel} has taken a test message
      </Line>
    );
  }
  return (
    <Line icon={<X size={14} />} color="text-bad">
      {channel} has not taken the test message: {test.data?.failure ?? test.error?.message}
    </Line>
  );
}

function Line({
  icon,
  color = "text-muted",
  children,
}: {
  icon: ReactNode;
  color?: string;
  children: ReactNode;
}) {
  return (
    <p className={`flex items-start gap-1.5 font-medium ${color}`}>
      <span aria-hidden className="mt-0.5 shrink-0">
        {icon}
      </span>
      <span className="min-w-0 break-words">{children}</span>
    </p>
  );
}

const STATES: Record<Delivery["state"], { text: (channel: string) => string; color: string }> = {
  taken: { text: (channel) => `${channel} has taken it`, color: "text-good" },
  refused: { text: (channel) => `${channel} has refused it`, color: "text-bad" },
  waiting: { text: (channel) => `${channel} is being told`, color: "text-warn" },
  forgotten: { text: (channel) => channel, color: "text-muted" },
};

/** Shows which channels were notified of an incident, and whether the message arrived. */
export function Deliveries({ incident, tz }: { incident: Incident; tz: string }) {
  if (incident.told.length === 0) return <span className="text-muted">nobody</span>;
  const deliveries = incident.deliveries.length
    ? incident.deliveries
    : incident.told.map(
        (channel): Delivery => ({ channel, state: "forgotten", at: null, answer: null }),
      );
  return (
    <ul>
      {deliveries.map(({ channel, state, at, answer }) => {
        const { text, color } = STATES[state];
        return (
          <li key={channel} title={at ? moment(Date.parse(at), tz) : undefined}>
            <span className={color}>
              {state === "waiting" && answer
                ? `${channel} did not take it, and is tried again`
                : text(channel)}
            </span>
            {answer ? <span className="block text-xs break-words text-muted">{answer}</span> : null}
          </li>
        );
      })}
    </ul>
  );
}
