//! Names and paths of earlier releases.

pub use super::TransactionStateMachine as Transaction;
pub use super::markers::{MarkerChannels, MarkerStats};
pub use super::services::ManualClock;
pub use super::state_machine::{is_valid_transition, known, transactional_id};

impl super::TransactionCoordinator {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `run_maintenance`")]
    pub fn tend(&self) {
        self.run_maintenance();
    }
}
