// The form for a new channel, used below the list of channels and in the form of an alert that has
// no channel yet.
import { useMutation, useQueryClient } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { type Channel, saveChannel, tryChannel } from "../../../api/alerts";
import { TestResult } from "./Deliveries";

const field = "rounded-md border border-line bg-transparent px-2.5 py-1.5 text-ink";
const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";
const KINDS = {
  slack: "Slack",
  pagerduty: "PagerDuty",
  webhook: "Webhook",
  email: "E-mail",
} as const;
type Kind = keyof typeof KINDS;
/** The secret that each kind of channel needs. No response ever shows it again. */
const SECRETS: Record<Kind, { label: string; type: string; hint: string }> = {
  slack: {
    label: "Address of an incoming webhook",
    type: "url",
    hint: "https://hooks.slack.com/services/…",
  },
  pagerduty: { label: "Integration key", type: "password", hint: "of a service, Events API v2" },
  webhook: { label: "Address", type: "url", hint: "https://" },
  email: { label: "Mail server", type: "text", hint: "smtp://user:password@host:587" },
};
const NEW = { name: "", kind: "slack" as Kind, secret: "", from: "", to: "" };

/**
 * Returns the channel's name, without spaces because it is used in URLs. An unnamed channel gets an
 * unused name: replacing another channel would cut off its recipients.
 */
function nameOf({ name, kind }: typeof NEW, taken: readonly string[]): string {
  const said = name.trim().replace(/\s+/g, "-");
  let free: string = kind;
  for (let next = 2; taken.includes(free); next++) free = `${kind}-${next}`;
  return said || free;
}

const channelOf = ({ kind, secret, from, to }: typeof NEW, name: string) => {
  if (kind === "pagerduty") return { name, kind, key: secret };
  if (kind !== "email") return { name, kind, url: secret };
  return {
    name,
    kind,
    ...(secret ? { server: secret, from } : {}),
    to: to.split(/[,;\s]+/).filter((address) => address),
  };
};

interface NewChannelProps {
  /** The cluster has a mail server, so a mail channel needs only its recipients. */
  hasMail: boolean;
  /** Called after the channel has been added. */
  onAdded?: (name: string) => void;
}

export function NewChannel({ hasMail, onAdded }: NewChannelProps) {
  const client = useQueryClient();
  const [said, setSaid] = useState(NEW);
  const test = useMutation({
    mutationFn: tryChannel,
    onSettled: (tested, _, name) => {
      // If the test failed, keep the name, so that the next save corrects this channel.
      if (!tested?.sent) setSaid((old) => ({ ...old, name: old.name || name }));
    },
  });
  const save = useMutation({
    mutationFn: saveChannel,
    onSuccess: async (_, { name }) => {
      setSaid(({ kind }) => ({ ...NEW, kind }));
      // Send a test at once, so that the user learns whether the address is right.
      test.mutate(name);
      await client.invalidateQueries({ queryKey: ["alerts"] });
      onAdded?.(name);
    },
  });
  const isByOwnMail = said.kind === "email" && hasMail;
  const isWhole = Boolean(isByOwnMail ? said.to : said.secret) && !save.isPending;
  const known = client.getQueryData<{ data: Channel[] }>(["alerts", "channels"])?.data ?? [];
  const taken = known.map((channel) => channel.name);
  const name = nameOf(said, taken);
  const add = () => save.mutate(channelOf(said, name));
  const input = (
    name: "name" | "secret" | "from" | "to",
    label: ReactNode,
    placeholder: string,
    type = "text",
  ) => (
    <label className="flex flex-col gap-1 text-xs text-muted">
      {label}
      <input
        className={`${field} ${name === "secret" || name === "to" ? "w-72" : ""}`}
        type={type}
        autoComplete="off"
        placeholder={placeholder}
        value={said[name]}
        onChange={(event) => setSaid({ ...said, [name]: event.target.value })}
      />
    </label>
  );
  return (
    // Not a `<form>`: this may be inside an alert's form, and forms cannot be nested.
    <fieldset
      aria-label="New channel"
      className="flex min-w-0 flex-col gap-2"
      onKeyDown={(event) => {
        if (event.key !== "Enter" || !(event.target instanceof HTMLInputElement)) return;
        event.preventDefault();
        if (isWhole) add();
      }}
    >
      <div className="flex flex-wrap items-end gap-3">
        <label className="flex flex-col gap-1 text-xs text-muted">
          Kind
          <select
            className={field}
            value={said.kind}
            // Clear the secret: a key would otherwise be shown as an address, or be sent for a kind
            // that has no such field.
            onChange={(event) => setSaid({ ...said, kind: event.target.value as Kind, secret: "" })}
          >
            {Object.entries(KINDS).map(([kind, name]) => (
              <option key={kind} value={kind}>
                {name}
              </option>
            ))}
          </select>
        </label>
        {isByOwnMail
          ? null
          : input(
              "secret",
              SECRETS[said.kind].label,
              SECRETS[said.kind].hint,
              SECRETS[said.kind].type,
            )}
        {said.kind === "email" && !isByOwnMail ? input("from", "From", "alerts@example.com") : null}
        {said.kind === "email" ? input("to", "To", "ops@example.com, lead@example.com") : null}
        {input("name", "Name", nameOf({ ...said, name: "" }, taken))}
        <button type="button" disabled={!isWhole} className={button} onClick={add}>
          {taken.includes(name) ? `Replace ${name} and send a test` : "Add it and send a test"}
        </button>
      </div>
      {said.kind === "slack" ? (
        <p className="text-xs text-muted">
          Slack gives each channel an address of its own for messages:{" "}
          <a
            href="https://api.slack.com/messaging/webhooks"
            target="_blank"
            rel="noreferrer"
            className="text-accent underline"
          >
            how to get one
          </a>
          .
        </p>
      ) : null}
      {said.kind === "email" && !hasMail ? (
        <p className="text-xs text-muted">
          Whoever runs the nodes can set a mail server once for all (alerts.mail_server in
          cluster.toml). Then it is enough to say to whom.
        </p>
      ) : null}
      <div role="status">
        {save.error ? <p className="break-words text-bad">{save.error.message}</p> : null}
        {test.variables ? <TestResult channel={test.variables} test={test} /> : null}
      </div>
    </fieldset>
  );
}
