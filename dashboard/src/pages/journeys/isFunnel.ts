import type { Asked } from "../../api/dashboards";
import { eventOf, type Shown } from "../boards/panels/pictureProps";
import { pairsOf } from "../boards/proposal/eventRoles";
import { aggregatesOf, filtersOf } from "../boards/questions";

/** Whether a query simply counts the events with one name. */
const isOfEvent = (asked: Asked) =>
  !asked.formula &&
  !asked.range &&
  aggregatesOf(asked).join() === "count" &&
  (asked.metric === "*"
    ? /^event:[^|]+$/.test(filtersOf(asked).join())
    : filtersOf(asked).length === 0);

/** Whether a panel is about people who begin something and end it. */
export const isFunnel = ({ panel, asked, of }: Shown & { of: Asked }) =>
  panel.picture === "bar" &&
  isOfEvent(asked) &&
  isOfEvent(of) &&
  pairsOf([eventOf(of), eventOf(asked)]).length === 1;
