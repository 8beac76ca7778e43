// The login form, which replaces every page while the node requires a key.
import { KeyRound } from "lucide-react";
import { useState } from "react";
import { authorization, key, logIn } from "../api/client/session";
import { whoAmI } from "../api/keys";

export default function LogIn({ reason }: { reason: string }) {
  const [text, setText] = useState("");
  const [refused, setRefused] = useState<string | null>(null);
  const enter = async () => {
    try {
      await whoAmI(authorization(text.trim()));
      logIn(text.trim());
    } catch (error) {
      setRefused(error instanceof Error ? error.message : String(error));
    }
  };
  return (
    <form
      aria-label="Log in"
      className="mx-auto mt-[12vh] flex w-full max-w-md flex-col gap-3 rounded-xl border border-line bg-surface p-6"
      onSubmit={(event) => {
        event.preventDefault();
        void enter();
      }}
    >
      <h1 className="flex items-center gap-2 font-medium">
        <KeyRound size={16} aria-hidden /> This node asks for a key
      </h1>
      <label className="flex flex-col gap-1 text-xs text-muted">
        Key
        <input
          type="password"
          autoComplete="current-password"
          required
          value={text}
          onChange={(event) => setText(event.target.value)}
          className="rounded-md border border-line bg-transparent px-2.5 py-1.5 font-mono text-sm text-ink"
        />
      </label>
      <p role="alert" className="min-h-5 text-xs break-words text-muted">
        {refused ?? (/Bearer/.test(reason) ? "" : reason)}
      </p>
      <button type="submit" className="rounded-md border border-line px-3 py-1.5 hover:bg-raised">
        Log in
      </button>
      {key() ? (
        <button type="button" className="text-xs text-muted underline" onClick={() => logIn(null)}>
          Go on without a key
        </button>
      ) : null}
      <p className="text-xs text-muted">
        It stays in this tab until you close it. An admin makes keys:{" "}
        <code>tallymesh keys create</code>
      </p>
    </form>
  );
}
