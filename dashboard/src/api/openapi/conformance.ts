// Compares the schemas that validate answers with the node's OpenAPI document: the page must accept
// every answer that the node may give. This file is types only; `tsc` fails where the two differ.
import type { Answer, ProblemBody } from "@tallymesh/react";
import type { Annotations } from "../annotations";
import type { Health } from "../client/health";
import type { Actors } from "../cluster/actors";
import type { Audit } from "../cluster/audit";
import type { Cluster } from "../cluster/cluster";
import type { Cancelled, RunningQueries } from "../cluster/runningQueries";
import type { Held, Listed } from "../dashboards";
import type { DeadLetters, Retried } from "../events/deadLetters";
import type { EventsPage } from "../events/events";
import type { Explained, Funnel } from "../journeys/funnel";
import type { Paths } from "../journeys/paths";
import type { Retention } from "../journeys/retention";
import type { Sessions } from "../journeys/sessions";
import type { KeyMade, Keys, WhoAmI } from "../keys";
import type { Catalogue } from "../metrics/metrics";
import type { Replays } from "../metrics/replays";
import type { components } from "./schema.gen";

type Described = components["schemas"];
type Reads<Read, _Given extends Read> = true;

export type AllRead = [
  Reads<Answer, Described["Answer"]>,
  Reads<ProblemBody, Described["Problem"]>,
  Reads<Health, Described["Health"]>,
  Reads<Catalogue, Described["Catalogue"]>,
  Reads<EventsPage, Described["EventsPage"]>,
  Reads<Funnel, Described["FunnelAnswer"]>,
  Reads<Explained, Described["Explained"]>,
  Reads<Sessions, Described["SessionsAnswer"]>,
  Reads<Retention, Described["RetentionAnswer"]>,
  Reads<Paths, Described["PathsAnswer"]>,
  Reads<Cluster, Described["Cluster"]>,
  Reads<RunningQueries, Described["RunningQueries"]>,
  Reads<Actors, Described["Actors"]>,
  Reads<Audit, Described["Audit"]>,
  Reads<Cancelled, Described["CancelledQuery"]>,
  Reads<DeadLetters, Described["DeadLetterPage"]>,
  Reads<Retried, Described["Retried"]>,
  Reads<Keys, Described["Keys"]>,
  Reads<KeyMade, Described["KeyMade"]>,
  Reads<Listed, Described["Dashboards"]>,
  // A dashboard's contents may come from a newer node, so they are only checked at run time.
  Reads<Omit<Held, "dashboard">, Omit<Described["DashboardVersion"], "dashboard">>,
  Reads<Annotations, Described["Annotations"]>,
  Reads<WhoAmI, Described["WhoAmI"]>,
  Reads<Replays, Described["Replays"]>,
];
