//! Kafka's producer and consumer are the oracle of the live commands.
//!
//! Each state of a real cluster is shown to both. A command must not say ready or complete where the clients fail or get
//! more, and must not give up where they succeed. `REDRIVE_STATES=tiered,throttled` selects states.

mod admin;
mod comparison;
mod states;
