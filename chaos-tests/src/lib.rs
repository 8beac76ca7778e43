//! Two kinds of fault tests. The first injects faults into real processes and compares their
//! answers with an independent count that shares no code with the product (`fleet` for clusters;
//! [`process`] and [`oracle`] for a single node). The second is a simulation that runs the
//! product's replicas unchanged ([`sim`]).

pub mod fleet;
pub mod oracle;
pub mod patience;
pub mod process;
#[cfg(feature = "sim")]
pub mod sim;
