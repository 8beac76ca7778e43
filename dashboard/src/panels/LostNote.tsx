// Warns that a result may lack events that were lost with nodes.
import type { Receipt } from "@tallymesh/react";
import { lostInWords } from "./receiptText";

export function LostNote({ lost, tz }: { lost: Receipt["lost"]; tz: string }) {
  if (!lost) return null;
  return (
    <p role="note" className="mb-1 text-xs text-warn">
      {lostInWords(lost, tz)}
    </p>
  );
}
