//! Fault injection into real processes, whose answers are compared with an independent count that
//! shares no code with the product ([`process`], [`oracle`]); and a simulation that runs the
//! product's replicas unchanged ([`sim`]).

pub mod fleet;
pub mod oracle;
pub mod patience;
pub mod process;
#[cfg(feature = "sim")]
pub mod sim;
