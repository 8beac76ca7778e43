import { useSyncExternalStore } from "react";

/** `public/assets/theme.js` tells of the system's changes by the same name. */
const CHANGED = "themechange";
const current = () => (document.documentElement.dataset.theme === "light" ? "light" : "dark");

export function toggleTheme(): void {
  const next = current() === "dark" ? "light" : "dark";
  document.documentElement.dataset.theme = next;
  const ofSystem = window.matchMedia("(prefers-color-scheme: light)").matches ? "light" : "dark";
  // Whoever goes back to the system's theme follows it again. A browser that keeps nothing still
  // gets the theme for this page.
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
