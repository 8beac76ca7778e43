//! Building blocks of the OpenAPI document, to which handlers refer: parameters, bodies and errors.
//! `pages::openapi` assembles the document.

pub mod bodies;
mod parameters;
pub mod problems;

pub use bodies::{
    ArrowStream, CloudEvent, EventBody, EventSchema, NamedQueryAnswer, NumberRow, ProfileBody,
    ProfilesBody, QueryAnswer, QueryBody, RetryRequest, SqlAnswer, SqlTables,
};
pub use parameters::{
    AUDIT_PARAMETERS, AnnotationParameters, AuditLogParameters, AuditParameters, DailyParameters,
    EventsParameters, ExplainParameters, FunnelParameters, IngestHeaders, ListParameters,
    LiveParameters, LostFilesParameters, NAMED_PARAMETERS, NUMBERS_PARAMETERS, NamedParameters,
    NumberParameters, PathParameters, PrometheusInstant, PrometheusLabels, PrometheusMetadata,
    PrometheusRange, PrometheusSeries, QueryParameters, ReadyParameters, RepairParameters,
    RetentionParameters, SchemaParameters, SessionParameters, SqlParameters, TailParameters,
    USAGE_PARAMETERS, UsageParameters, VersionParameters,
};
pub use problems::{
    CancelProblems, ChangeOneProblems, ChangeProblems, FoundProblems, IngestProblems, KeepProblems,
    LiveProblems, LookupProblems, NamedProblems, NamedTextProblems, PageProblems, ProfileProblems,
    PrometheusProblems, QueryBodyProblems, QueryProblems, ReadyProblems, RemoveProblems,
    RepairProblems, ReplaceProblems, RetryProblems, RuleProblems, SetProfileProblems,
    StoredProblems, TableProblems, TailProblems, TakeBackProblems,
};
