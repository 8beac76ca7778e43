import { useSyncExternalStore } from "react";

/** `public/assets/theme.js` reports system theme changes under the same event name. */
const CHANGED = "themechange";
const current = () => (document.documentElement.dataset.theme === "light" ? "light" : "dark");

export function toggleTheme(): void {
  const next = current() === "dark" ? "light" : "dark";
  document.documentElement.dataset.theme = next;
  const ofSystem = window.matchMedia("(prefers-color-scheme: light)").matches ? "light" : "dark";
  // Switching back to the system's theme resumes following it. Without storage, the theme still
  // applies to this page.
  try {
    if (next === ofSystem) localStorage.removeItem("theme");
    else localStorage.setItem("theme", next);
  } catch {}
  window.dispatchEvent(new Event(CHANGED));
}

export const useTheme = (): "light" | "dark" =>
  useSyncExternalStore((listener) => {
    window.addEventListener(CHANGED, listener);
    return () => window.removeEventListener(CHANGED, listener);
  }, current);
