import { LoaderCircle } from "lucide-react";
import { Panel } from "../../panels/Panel";

/** Shown while SQL is starting up. No action is needed: the page continues automatically. */
export function OnItsWay({ why, isAsked, tz }: { why: string; isAsked: boolean; tz: string }) {
  return (
    <Panel title="SQL is on its way" tz={tz}>
      <div role="status" className="flex flex-col items-center gap-3 py-8 text-center">
        <LoaderCircle size={24} aria-hidden className="animate-spin text-accent" />
        <p className="max-w-xl">{why}</p>
        <p className="text-xs text-muted">
          {isAsked
            ? "The question is asked as soon as it is there."
            : "You can write a question meanwhile."}
        </p>
      </div>
    </Panel>
  );
}
