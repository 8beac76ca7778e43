//! Parameters of queries that follow people: funnels, sessions, retention and paths.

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
            "The steps of the funnel, in order: 2 to 20 events or defined metrics, separated by \
             commas. `a|b` is either of two events, and `page_view{page:/pricing}` an event that \
             matches filters. Write `\\` before a comma, `|` or `{` that is part of a name.",
            json!({
                "type": "string",
                "minLength": 1,
                "examples": ["page_view,signup_started,signup_completed"]
            }),
        ),
        "window" => (
            "Maximum time from the first step to the last. Only the first step has to be in the \
             time range. `session`: all steps have to be in one session, which ends after 30 \
             minutes without an event.",
            json!({
                "type": "string", "pattern": "^([0-9]{1,9}(ms|s|m|h|d|w)|session)$", "default": "7d"
            }),
        ),
        "count" => (
            "`people`: each person counts once, with the attempt that led furthest. `entries`: \
             each first step counts. `sessions`: each session with a first step counts.",
            json!({
                "type": "string", "enum": ["people", "entries", "sessions"], "default": "people"
            }),
        ),
        "sample" => (
            "For a faster estimate, only one person in n is evaluated, and the numbers are \
             multiplied by n. It is rounded up to a power of two, which the receipt says.",
            json!({"type": "integer", "minimum": 1, "maximum": 1000, "default": 1}),
        ),
        "step_window" => (
            "Maximum time from each step to the next. One value for all, or one for each: \
             `10m,1h`.",
            json!({"type": "string", "examples": ["10m"]}),
        ),
        "order" => (
            "`ordered`: the steps have to follow in this order. `strict`: and without other \
             events in between. `any`: in any order; the second step is then whichever came \
             second.",
            json!({"type": "string", "enum": ["ordered", "strict", "any"], "default": "ordered"}),
        ),
        "exclude" => (
            "Events that must not happen between the steps: `refund`, or `refund@2-3` for steps 2 \
             and 3 only. Such people are counted as `excluded`.",
            json!({"type": "string", "examples": ["logout@1-2"]}),
        ),
        "grace" => (
            "How much earlier than the previous step a step may be, because the clocks of \
             browsers and servers differ. It does not apply to people with an event that matches \
             two steps.",
            duration("1s"),
        ),
        "touch" => (
            "Which event determines the group of a person: the first step (`entry`), the `first` \
             event that has the dimension, or the `last` one up to the end of the attempt.",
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
            "Number of groups in the answer: those in which most people entered. All others are \
             combined into one, which has `rest`.",
            json!({"type": "integer", "minimum": 1, "maximum": GROUPS_APART_MAX, "default": 20}),
        ),
        "filter" => (
            "Only events that match, whatever the step; written as in a query. Every property can \
             be used. Repeatable.",
            described("filter").1,
        ),
        "step" => (
            "Also return numbers by time of entry, in steps of this width, aligned to `tz`.",
            described("step").1,
        ),
        "range" => {
            let mut schema = described("range").1;
            schema["default"] = json!("7d");
            (
                "Time range in which people enter: one that ends now, such as `7d`, or a calendar \
                 period, such as `last_week`. Use either `range` or `from`.",
                schema,
            )
        }
        "cache" => (
            "`on`: an answer that was computed in the last ten seconds may be reused. \
             `cache_age_ms` in the receipt says how old it is.",
            described("cache").1,
        ),
        "gap" => ("Longest pause between two events of the same session or path.", duration("30m")),
        "start" => (
            "The event that people start with: an event, `a|b`, or an event with filters, as in \
             the steps of a funnel. Without it, paths start with any event.",
            json!({"type": "string", "minLength": 1, "examples": ["signup_completed"]}),
        ),
        "return" => (
            "The event that counts as coming back; `*` means any event.",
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
            "Which period people belong to. `first`: that of their first `start` within the time \
             range. `every`: every period in which they did `start`. `ever`: like `first`, but \
             without people who had already done `start` earlier, as far back as events are \
             stored.",
            json!({"type": "string", "enum": ["first", "every", "ever"], "default": "first"}),
        ),
        "mode" => (
            "`on`: people who came back in that period. `from`: people who came back in that \
             period or later.",
            json!({"type": "string", "enum": ["on", "from"], "default": "on"}),
        ),
        "clock" => (
            "`calendar`: days, weeks or months in the time zone `tz`. `rolling`: days or weeks \
             from each person's own start.",
            json!({"type": "string", "enum": ["calendar", "rolling"], "default": "calendar"}),
        ),
        "by" => (
            "The field or property that makes the steps of the paths.",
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
            "Number of a step, from 1: people who did not reach it.",
            json!({"type": "integer", "minimum": 1, "maximum": 20}),
        ),
        text(
            "state",
            "What happened to the people at step `at`. `dropped`: they did not reach it in time. \
             `open`: they still may. `excluded`: an excluded event came in between. `reached`: \
             they reached it.",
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
            "`gap`: a pause ends a session. `id`: a session is all events with one `session_id`.",
            json!({"type": "string", "enum": ["gap", "id"], "default": "gap"}),
        ),
        "filter" => own(
            name,
            "Only sessions with an event that matches; they count with all their events. \
             Repeatable.",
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
    PATH_PARAMETERS.iter().map(|name| one(name, false)).collect()
}
