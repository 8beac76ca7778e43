import { Link, Outlet, useMatches } from "@tanstack/react-router";
import {
  BarChart3,
  Bell,
  BookOpen,
  KeyRound,
  LayoutDashboard,
  LayoutGrid,
  LogOut,
  MailWarning,
  Moon,
  Network,
  Route,
  Ruler,
  Scale,
  Search,
  SquareTerminal,
  Sun,
} from "lucide-react";
import { lazy, type ReactNode, Suspense, useSyncExternalStore } from "react";
import { key, logIn, subscribe, wantedKey } from "../api/client/session";
import { heldOf } from "../search/view";
import { Commands, Key, openPalette } from "./commands/Commands";
import { ConnectionLight } from "./connection/ConnectionLight";
import { FiringCount } from "./FiringCount";
import { toggleTheme, useTheme } from "./theme";
import { FilterChips } from "./toolbar/FilterChips";
import { Toolbar } from "./toolbar/Toolbar";

const LogIn = lazy(() => import("./LogIn"));

const PAGES: { to: string; label: string; icon: ReactNode }[] = [
  { to: "/", label: "Overview", icon: <LayoutDashboard size={16} aria-hidden /> },
  { to: "/dashboards", label: "Dashboards", icon: <LayoutGrid size={16} aria-hidden /> },
  { to: "/explore", label: "Explore", icon: <BarChart3 size={16} aria-hidden /> },
  { to: "/journeys", label: "Journeys", icon: <Route size={16} aria-hidden /> },
  { to: "/sql", label: "SQL", icon: <SquareTerminal size={16} aria-hidden /> },
  { to: "/catalogue", label: "Metrics", icon: <BookOpen size={16} aria-hidden /> },
  { to: "/alerts", label: "Alerts", icon: <Bell size={16} aria-hidden /> },
  { to: "/cluster", label: "Cluster", icon: <Network size={16} aria-hidden /> },
  { to: "/audit", label: "Audit", icon: <Scale size={16} aria-hidden /> },
  { to: "/dead-letters", label: "Dead letters", icon: <MailWarning size={16} aria-hidden /> },
  { to: "/schemas", label: "Schemas", icon: <Ruler size={16} aria-hidden /> },
  { to: "/keys", label: "Keys", icon: <KeyRound size={16} aria-hidden /> },
];

const kept = (search: object) => heldOf(search) as never;

export function Shell() {
  const wanted = useSyncExternalStore(subscribe, wantedKey);
  const isBare = useMatches({
    select: (matches) => matches.some((match) => match.staticData.isBare),
  });
  if (isBare) {
    return (
      <main className="mx-auto min-h-screen max-w-[2400px] p-4">
        {wanted === null ? <Outlet /> : <Ended reason={wanted} />}
      </main>
    );
  }
  if (wanted !== null) {
    return (
      <Suspense>
        <LogIn reason={wanted} />
      </Suspense>
    );
  }
  return (
    <div className="mx-auto flex min-h-screen max-w-[1600px] flex-col px-4 pb-8 sm:px-6">
      <a href="#main" className="sr-only focus:not-sr-only focus:absolute focus:p-2">
        Skip to the numbers
      </a>
      <header className="flex flex-wrap items-center gap-x-4 gap-y-2 py-3 min-[1440px]:gap-x-6">
        <Link to="/" search={kept} className="flex items-center gap-2 font-semibold tracking-tight">
          <img src="/assets/icon.svg" alt="" width={22} height={22} /> Tallymesh
        </Link>
        <nav
          aria-label="Pages"
          className="flex gap-1 overflow-x-auto max-xl:order-last max-xl:w-full sm:max-lg:flex-wrap xl:max-[1440px]:gap-0"
        >
          {PAGES.map(({ to, label, icon }) => (
            <Link
              key={to}
              to={to}
              search={kept}
              activeOptions={{ exact: to === "/", includeSearch: false }}
              className="inline-flex items-center gap-1.5 rounded-md whitespace-nowrap px-2.5 py-1.5 text-muted hover:bg-raised hover:text-ink max-[1560px]:px-2 max-[1560px]:[&>svg]:hidden"
              activeProps={{ className: "bg-raised !text-ink", "aria-current": "page" }}
            >
              {icon}
              {label}
              {to === "/alerts" ? <FiringCount /> : null}
            </Link>
          ))}
        </nav>
        <div className="ml-auto flex items-center gap-3">
          <button
            type="button"
            onClick={openPalette}
            className="inline-flex items-center gap-2 rounded-md border border-line px-2.5 py-1 text-xs text-muted hover:bg-raised hover:text-ink"
          >
            <Search size={13} aria-hidden /> <span className="max-lg:sr-only">Search</span>
            <span aria-hidden className="max-lg:hidden">
              <Key name="Ctrl K" />
            </span>
          </button>
          <ThemeButton />
          {key() ? <LogOutButton /> : null}
          <ConnectionLight />
        </div>
      </header>
      <Toolbar />
      <FilterChips />
      <Commands />
      <main id="main" tabIndex={-1} className="min-w-0 flex-1 pt-4 outline-none">
        <Outlet />
      </main>
    </div>
  );
}

function Ended({ reason }: { reason: string }) {
  return (
    <div className="py-20 text-center">
      <h1 className="text-lg font-medium">This link does not work any more</h1>
      <p className="mt-1 text-muted">Ask whoever gave it to you for another one. ({reason})</p>
    </div>
  );
}

function LogOutButton() {
  return (
    <button
      type="button"
      className="rounded-md border border-line p-1.5 text-muted hover:bg-raised hover:text-ink"
      aria-label="Log out"
      onClick={() => logIn(null)}
    >
      <LogOut size={14} aria-hidden />
    </button>
  );
}

function ThemeButton() {
  const theme = useTheme();
  return (
    <button
      type="button"
      className="rounded-md border border-line p-1.5 text-muted hover:bg-raised hover:text-ink"
      aria-label={`Use the ${theme === "dark" ? "light" : "dark"} theme`}
      onClick={toggleTheme}
    >
      {theme === "dark" ? <Sun size={14} aria-hidden /> : <Moon size={14} aria-hidden />}
    </button>
  );
}

export function NotFound() {
  return (
    <div className="py-20 text-center">
      <h1 className="text-lg font-medium">There is no such page</h1>
      <Link to="/" className="text-accent underline">
        To the overview
      </Link>
    </div>
  );
}
