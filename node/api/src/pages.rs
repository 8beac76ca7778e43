//! Web pages that the node serves.

pub(super) mod dashboard;
pub(super) mod docs;
pub mod openapi;
