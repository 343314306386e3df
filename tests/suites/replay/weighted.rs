//! Random choices with weights.

use redrive_tests::logs::Rng;

/// Picks one of the choices, each with a chance in proportion to its weight.
pub(crate) fn pick_weighted<T: Copy>(rng: &mut Rng, choices: &[(T, u64)]) -> T {
    let mut rest = rng.below(choices.iter().map(|(_, weight)| weight).sum());
    for &(choice, weight) in choices {
        if rest < weight {
            return choice;
        }
        rest -= weight;
    }
    unreachable!("the number is below the sum of the weights")
}
