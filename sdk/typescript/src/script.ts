// `<script src=".../sdk/tallymesh.js">`: exposes the client as `window.tallymesh`, configured by
// the tag's attributes.
import { tallymesh } from "./browser.js";
import type { Client } from "./client.js";

type Details = Parameters<Client["track"]>;
declare global {
  interface Window {
    tallymesh?: (Client & { push(details: Details): void }) | Details[];
  }
}

const waiting = window.tallymesh;
// A page that has the tag twice counts once. An element with the id `tallymesh` is found here, too.
if (!(waiting as Client | undefined)?.track) {
  const tag = document.currentScript as HTMLScriptElement | null;
  const { url, key, source, pages, storage } = tag?.dataset ?? {};
  const tally = tallymesh({
    // Defaults to where the script came from, which may be a path on the site itself.
    url: url ?? tag?.src.replace(/(\/sdk)?\/[^/]*$/, ""),
    key,
    source,
    pages: pages !== "off",
    storage: storage !== "off",
  });
  // `window.tallymesh ??= []` and then `push([...])` works before the script is there, and where it
  // is blocked.
  const push = (details: Details) => tally.track(...details);
  window.tallymesh = { ...tally, push };
  (waiting as Details[] | undefined)?.forEach?.(push);
}
