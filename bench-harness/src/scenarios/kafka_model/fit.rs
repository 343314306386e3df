//! Fits a linear model of load time to measurements, by non-negative least squares. The model's estimate is the sum of
//! its *terms*, such as the numbers of records and bytes, each multiplied by a coefficient.

/// The share of a Gauss-Newton step that is taken, because a whole step can overshoot.
const STEP: f64 = 0.5;

/// Fits coefficients to `(terms, time)` samples, by coordinate descent.
///
/// It minimises the sum of `ln(estimate / time)²`. Minimising the relative error instead would favour low estimates:
/// that error is 50 % for half the time, but 100 % for twice the time.
pub(in crate::scenarios) fn fit<const N: usize>(samples: &[([f64; N], f64)]) -> [f64; N] {
    // With each term divided by its sample's time, a row's weighted sum is the estimate over the time.
    let rows: Vec<_> = samples.iter().map(|(terms, time)| terms.map(|term| term / time)).collect();

    // Initial guess: in the sample in which a term is largest, that term explains 1/N of the time.
    let mut coefficients: [f64; N] = std::array::from_fn(|i| {
        let largest = rows.iter().map(|row| row[i]).fold(0.0, f64::max);
        if largest > 0.0 { 1.0 / largest / N as f64 } else { 0.0 }
    });

    // Improve one coefficient at a time, by a Gauss-Newton step, and keep it from becoming negative.
    for i in (0..N).cycle().take(10_000 * N) {
        // `ln(ratio)` is a sample's error, and `row[i] / ratio` is that error's derivative by this coefficient.
        let mut slope = 0.0;
        let mut weight = 0.0;
        for row in &rows {
            let ratio: f64 = row.iter().zip(coefficients).map(|(term, c)| term * c).sum();
            slope -= row[i] / ratio * ratio.ln();
            weight += (row[i] / ratio).powi(2);
        }

        if weight > 0.0 {
            coefficients[i] = (coefficients[i] + STEP * slope / weight).max(0.0);
        }
    }
    coefficients
}

#[cfg(test)]
mod tests {
    #[test]
    fn known_coefficients_are_recovered() {
        let found = super::fit(&[([1.0, 1.0, 0.0], 7.0), ([4.0, 1.0, 0.0], 13.0), ([3.0, 9.0, 0.0], 51.0)]);
        assert_eq!(found.map(|value| (value * 1e6).round()), [2e6, 5e6, 0.0]);
    }

    #[test]
    fn half_and_twice_the_time_weigh_the_same() {
        let [found] = super::fit(&[([1.0], 2.0), ([1.0], 8.0)]);
        assert!((found - 4.0).abs() < 1e-6, "{found}");
    }
}
