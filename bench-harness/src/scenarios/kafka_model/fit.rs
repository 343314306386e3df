//! Non-negative least squares.

/// Returns the coefficients that minimise the squared relative error of `(terms, time)` samples, by coordinate descent.
pub(in crate::scenarios) fn fit<const N: usize>(samples: &[([f64; N], f64)]) -> [f64; N] {
    let rows: Vec<_> = samples.iter().map(|(terms, time)| terms.map(|term| term / time)).collect();
    let mut coefficients = [0.0; N];
    for i in (0..N).cycle().take(10_000 * N) {
        let error =
            |row: &[f64; N]| 1.0 - row.iter().zip(coefficients).map(|(term, c)| term * c).sum::<f64>();
        let slope: f64 = rows.iter().map(|row| row[i] * error(row)).sum();
        let weight: f64 = rows.iter().map(|row| row[i] * row[i]).sum();
        coefficients[i] = (coefficients[i] + slope / weight).max(0.0);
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
}
