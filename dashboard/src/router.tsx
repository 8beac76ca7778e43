import {
  createRootRoute,
  createRoute,
  createRouter,
  lazyRouteComponent,
} from "@tanstack/react-router";
import { alertSearchSchema } from "./pages/alerts/edit/draft";
import { questionSchema } from "./pages/explore/question";
import { journeySchema } from "./pages/journeys/question";
import { sqlSearchSchema } from "./pages/sql/question";
import { parseSearch } from "./search/parseSearch";
import { boardSchema, shownSchema, viewSchema } from "./search/view";
import { NotFound, Shell } from "./shell/Shell";

/**
 * For pages that show current state rather than counts: no range, comparison or filter applies or
 * is offered.
 */
const NOW = { isOfNow: true };

/** Loads while the rest of the page starts up. */
const boards = () => import("./pages/boards/BoardPage");

const root = createRootRoute({
  component: Shell,
  notFoundComponent: NotFound,
  validateSearch: (search) => viewSchema.parse(search),
});
const overview = createRoute({
  getParentRoute: () => root,
  path: "/",
  validateSearch: (search) => boardSchema.parse(search),
  component: lazyRouteComponent(boards, "Overview"),
});
const dashboards = createRoute({
  getParentRoute: () => root,
  path: "/dashboards",
  staticData: NOW,
  component: lazyRouteComponent(() => import("./pages/boards/Dashboards"), "Dashboards"),
});
const board = createRoute({
  getParentRoute: () => root,
  path: "/dashboards/$name",
  validateSearch: (search) => boardSchema.parse(search),
  component: lazyRouteComponent(boards, "NamedBoard"),
});
const show = createRoute({
  getParentRoute: () => root,
  path: "/show",
  staticData: { isBare: true },
  validateSearch: (search) => shownSchema.parse(search),
  component: lazyRouteComponent(() => import("./pages/boards/Show"), "Show"),
});
const explore = createRoute({
  getParentRoute: () => root,
  path: "/explore",
  validateSearch: (search) => questionSchema.parse(search),
  component: lazyRouteComponent(() => import("./pages/explore/Explore"), "Explore"),
});
const journeys = createRoute({
  getParentRoute: () => root,
  path: "/journeys",
  // Only the funnel is compared with an earlier time.
  staticData: { isCompared: (search) => !journeySchema.parse(search).show },
  validateSearch: (search) => journeySchema.parse(search),
  component: lazyRouteComponent(() => import("./pages/journeys/Journeys"), "Journeys"),
});
const sql = createRoute({
  getParentRoute: () => root,
  path: "/sql",
  staticData: NOW,
  validateSearch: (search) => sqlSearchSchema.parse(search),
  component: lazyRouteComponent(() => import("./pages/sql/Sql"), "Sql"),
});
const cluster = createRoute({
  getParentRoute: () => root,
  path: "/cluster",
  staticData: NOW,
  component: lazyRouteComponent(() => import("./pages/cluster/Cluster"), "Cluster"),
});
const audit = createRoute({
  getParentRoute: () => root,
  path: "/audit",
  staticData: NOW,
  component: lazyRouteComponent(() => import("./pages/audit/Audit"), "Audit"),
});
const deadLetters = createRoute({
  getParentRoute: () => root,
  path: "/dead-letters",
  staticData: NOW,
  component: lazyRouteComponent(() => import("./pages/DeadLetters"), "DeadLetters"),
});

const keys = createRoute({
  getParentRoute: () => root,
  path: "/keys",
  staticData: NOW,
  component: lazyRouteComponent(() => import("./pages/Keys"), "Keys"),
});

const metrics = createRoute({
  getParentRoute: () => root,
  path: "/catalogue",
  staticData: NOW,
  component: lazyRouteComponent(() => import("./pages/Metrics"), "Metrics"),
});

const schemas = createRoute({
  getParentRoute: () => root,
  path: "/schemas",
  staticData: NOW,
  component: lazyRouteComponent(() => import("./pages/Schemas"), "Schemas"),
});

const alerts = createRoute({
  getParentRoute: () => root,
  path: "/alerts",
  staticData: NOW,
  validateSearch: (search) => alertSearchSchema.parse(search),
  component: lazyRouteComponent(() => import("./pages/alerts/Alerts"), "Alerts"),
});

export const router = createRouter({
  routeTree: root.addChildren([
    overview,
    dashboards,
    board,
    show,
    explore,
    journeys,
    sql,
    alerts,
    cluster,
    audit,
    deadLetters,
    metrics,
    schemas,
    keys,
  ]),
  parseSearch,
  defaultPreload: "intent",
  scrollRestoration: true,
});

declare module "@tanstack/react-router" {
  interface Register {
    router: typeof router;
  }
  interface StaticDataRouteOption {
    isOfNow?: boolean;
    /** Whether a comparison applies at this URL, for pages where it only sometimes does. */
    isCompared?: (search: object) => boolean;
    /** Hides the menu and toolbar, for visitors who can see no other page. */
    isBare?: boolean;
  }
}
