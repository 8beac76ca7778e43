//! Describes the parameters of journey queries: funnels, sessions, retention and paths.

use serde_json::{Value, json};
use tallymesh_protocol::limits::GROUPS_APART_MAX;
use tallymesh_protocol::query::journeys::{
    EXPLAINED_MAX, FUNNEL_PARAMETERS, PATH_PARAMETERS, RETENTION_PARAMETERS, SESSION_PARAMETERS,
};
use utoipa::openapi::path::{Parameter, ParameterIn};

use super::{described, parameter};

const DURATION_PATTERN: &str = "^[0-9]{1,9}(ms|s|m|h|d|w)$";

fn own(name: &str) -> Option<(&'static str, Value)> {
    let duration =
        |default: &str| json!({"type": "string", "pattern": DURATION_PATTERN, "default": default});
    Some(match name {
        "steps" => (
            "The funnel steps, in order: 2 to 20 events or defined metrics, separated by commas. \
             `a|b` matches either of two events, and `page_view{page:/pricing}` matches an event \
             with filters. Use `\\` to escape a comma, `|` or `{` in a name.",
            json!({
                "type": "string",
                "minLength": 1,
                "examples": ["page_view,signup_started,signup_completed"]
            }),
        ),
        "window" => (
            "The conversion window: the maximum time from the first step to the last. Only the \
             first step must be in the time range. With `session`, all steps must be in one \
             session, which ends after 30 minutes of inactivity.",
            json!({
                "type": "string", "pattern": "^([0-9]{1,9}(ms|s|m|h|d|w)|session)$", "default": "7d"
            }),
        ),
        "count" => (
            "What to count. `people`: each person once, based on the attempt that got furthest. \
             `entries`: every occurrence of the first step. `sessions`: every session that \
             contains the first step.",
            json!({
                "type": "string", "enum": ["people", "entries", "sessions"], "default": "people"
            }),
        ),
        "sample" => (
            "Evaluates only one in n people and multiplies the counts by n, for a faster estimate. \
             The value is rounded up to a power of two and reported in the receipt.",
            json!({"type": "integer", "minimum": 1, "maximum": 1000, "default": 1}),
        ),
        "step_window" => (
            "Maximum time from each step to the next. Give one value for all transitions, or one \
             per transition, such as `10m,1h`.",
            json!({"type": "string", "examples": ["10m"]}),
        ),
        "order" => (
            "`ordered`: the steps must occur in the given order. `strict`: in the given order, \
             with no other events in between. `any`: in any order, so the second step is whichever \
             occurred second.",
            json!({"type": "string", "enum": ["ordered", "strict", "any"], "default": "ordered"}),
        ),
        "exclude" => (
            "Events that must not occur between the steps: `refund`, or `refund@2-3` for between \
             steps 2 and 3 only. People with such an event are counted as `excluded`.",
            json!({"type": "string", "examples": ["logout@1-2"]}),
        ),
        "grace" => (
            "Tolerance for clock skew between browsers and servers: how much earlier than the \
             previous step a step may occur. It does not apply to people with an event that \
             matches two steps.",
            duration("1s"),
        ),
        "touch" => (
            "Which event determines a person's group: the first step (`entry`), the `first` event \
             since the start of the range that has the dimension, or the `last` such event. Events \
             after the attempt do not count.",
            json!({"type": "string", "enum": ["entry", "first", "last"], "default": "entry"}),
        ),
        "group_by" => (
            "Fields and properties to group by. Each person is in one group.",
            json!({
                "type": "array",
                "items": {"type": "string", "minLength": 1},
                "maxItems": 8,
                "examples": [["country_code"]]
            }),
        ),
        "top" => (
            "Number of groups to return, ranked by the number of people who entered. The remaining \
             groups are combined into one, marked with `rest`.",
            json!({"type": "integer", "minimum": 1, "maximum": GROUPS_APART_MAX, "default": 20}),
        ),
        "filter" => (
            "Includes only matching events, in every step, using the query filter syntax. Any \
             property can be used. Repeatable.",
            described("filter").1,
        ),
        "step" => (
            "Also returns counts by entry time, in steps of this size, aligned to `tz`.",
            described("step").1,
        ),
        "range" => {
            let mut schema = described("range").1;
            schema["default"] = json!("7d");
            (
                "Time range in which people enter: a range that ends now, such as `7d`, or a \
                 calendar period, such as `last_week`. Use either `range` or `from`.",
                schema,
            )
        }
        "cache" => (
            "With `on`, a result computed in the last ten seconds may be reused. `cache_age_ms` in \
             the receipt gives its age.",
            described("cache").1,
        ),
        "gap" => (
            "Maximum time between two consecutive events in the same session or \
            path.",
            duration("30m"),
        ),
        "start" => (
            "The starting event: an event name, `a|b`, or an event with filters, as in a funnel \
             step. Retention needs it; paths start with any event if it is omitted.",
            json!({"type": "string", "minLength": 1, "examples": ["signup_completed"]}),
        ),
        "end" => (
            "The event that paths lead to, written like `start`. Without `start`, paths go back in \
             time from it. With `start`, only people who get from one to the other count.",
            json!({"type": "string", "minLength": 1, "examples": ["signup_completed"]}),
        ),
        "return" => (
            "The event that counts as a return. `*` means any event.",
            json!({"type": "string", "minLength": 1, "default": "*"}),
        ),
        "period" => (
            "Length of the periods.",
            json!({"type": "string", "enum": ["day", "week", "month"], "default": "day"}),
        ),
        "periods" => (
            "Number of periods after the first one.",
            json!({"type": "integer", "minimum": 1, "maximum": 60, "default": 7}),
        ),
        "cohort" => (
            "How people are assigned to cohorts. `first`: by their first `start` event within the \
             time range. `every`: to every period in which they had a `start` event. `ever`: like \
             `first`, but excluding people with an earlier `start` event, as far back as events \
             are stored.",
            json!({"type": "string", "enum": ["first", "every", "ever"], "default": "first"}),
        ),
        "mode" => (
            "`on`: people who returned in that period. `from`: people who returned in that period \
             or later.",
            json!({"type": "string", "enum": ["on", "from"], "default": "on"}),
        ),
        "clock" => (
            "`calendar`: days, weeks or months in the time zone `tz`. `rolling`: days or weeks \
             from each person's own start.",
            json!({"type": "string", "enum": ["calendar", "rolling"], "default": "calendar"}),
        ),
        "by" => (
            "The field or property whose values form the steps of each path.",
            json!({"type": "string", "default": "event", "examples": ["page"]}),
        ),
        "depth" => (
            "Number of steps.",
            json!({"type": "integer", "minimum": 1, "maximum": 10, "default": 5}),
        ),
        _ => return None,
    })
}

fn one(name: &str, is_needed: bool) -> Parameter {
    let (description, schema) = own(name).unwrap_or_else(|| described(name));
    parameter(
        ParameterIn::Query,
        name,
        description,
        name == "steps" || (name == "start" && is_needed),
        schema,
    )
}

pub fn funnel() -> Vec<Parameter> {
    FUNNEL_PARAMETERS.iter().map(|name| one(name, false)).collect()
}

pub fn explain() -> Vec<Parameter> {
    let text =
        |name, description, schema| parameter(ParameterIn::Query, name, description, false, schema);
    let own = [
        text(
            "user",
            "A `user_id`, `anonymous_id` or `session_id`. Use either `user` or `at`.",
            json!({"type": "string", "examples": ["ada"]}),
        ),
        text(
            "at",
            "A step number, starting at 1. Selects people by their outcome at that step (`state`); \
             by default, people who did not reach it.",
            json!({"type": "integer", "minimum": 1, "maximum": 20}),
        ),
        text(
            "state",
            "The outcome at step `at` to select. `dropped`: people who did not reach it in time. \
             `open`: people who can still reach it. `excluded`: people stopped by an excluded \
             event. `reached`: people who reached it.",
            json!({
                "type": "string",
                "enum": ["dropped", "open", "excluded", "reached"],
                "default": "dropped"
            }),
        ),
        text(
            "limit",
            "Maximum number of people.",
            json!({"type": "integer", "minimum": 1, "maximum": EXPLAINED_MAX, "default": 20}),
        ),
    ];
    funnel().into_iter().chain(own).collect()
}

pub fn sessions() -> Vec<Parameter> {
    let own =
        |name, description, schema| parameter(ParameterIn::Query, name, description, false, schema);
    let of = |name: &&'static str| match *name {
        "by" => own(
            name,
            "How sessions are defined. `gap`: a period of inactivity ends a session. `id`: a \
             session consists of all events with the same `session_id`.",
            json!({"type": "string", "enum": ["gap", "id"], "default": "gap"}),
        ),
        "filter" => own(
            name,
            "Includes only sessions that contain a matching event. All events in those sessions \
             are counted. Repeatable.",
            described("filter").1,
        ),
        _ => one(name, false),
    };
    SESSION_PARAMETERS.iter().map(of).collect()
}

pub fn retention() -> Vec<Parameter> {
    RETENTION_PARAMETERS.iter().map(|name| one(name, true)).collect()
}

pub fn paths() -> Vec<Parameter> {
    let of = |name: &&str| match *name {
        "top" => parameter(
            ParameterIn::Query,
            name,
            "Number of entries to return for each step. The others are combined into `__other__`.",
            false,
            json!({"type": "integer", "minimum": 1, "maximum": 50, "default": 8}),
        ),
        name => one(name, false),
    };
    PATH_PARAMETERS.iter().map(of).collect()
}
