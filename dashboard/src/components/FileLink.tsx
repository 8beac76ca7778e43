import { problemOf } from "@tallymesh/react";
import { type ComponentProps, useState } from "react";
import { authorization, key } from "../api/client/session";
import { download } from "../lib/sheet";

interface FileLinkProps extends ComponentProps<"a"> {
  href: string;
  /** The file name to save as. */
  file: string;
}

/**
 * A link to a response from the node. Browsers send no key with a link, so if there is a key, the
 * page fetches the file itself.
 */
export function FileLink({ href, file, onClick, children, ...others }: FileLinkProps) {
  const [refusal, setRefusal] = useState("");
  const save = async () => {
    try {
      const response = await fetch(href, { headers: authorization() });
      if (!response.ok) throw problemOf(response, await response.json().catch(() => null));
      download(file, await response.blob());
      setRefusal("");
    } catch (error) {
      setRefusal(error instanceof Error ? error.message : String(error));
    }
  };
  return (
    <>
      <a
        {...others}
        href={href}
        onClick={(event) => {
          onClick?.(event);
          if (event.defaultPrevented || !key()) return;
          event.preventDefault();
          void save();
        }}
      >
        {children}
      </a>
      {refusal ? (
        <span role="alert" className="text-xs text-bad">
          {refusal}
        </span>
      ) : null}
    </>
  );
}
