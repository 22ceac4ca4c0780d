//! Medians and ranges of the figures of several rounds.

use std::fmt;

/// The median and the range of a figure.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// `None` if there are no values.
    pub(crate) fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        Some(Self { median: median(&mut values), min, max })
    }

    /// Like [`Self::of`], but the range is the 95 % confidence interval of the median. This range
    /// narrows with more rounds. With few rounds, it contains all values.
    pub(crate) fn of_median(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        // The number of values below the true median is binomial. Its standard deviation is √n / 2.
        let count = values.len();
        let margin = (count * 9604).isqrt().div_ceil(100);
        let outside = (count / 2).saturating_sub(margin + 1);
        Self::of(values[outside..count - outside].to_vec())
    }

    /// The text, without a range if all rounds agree.
    pub(crate) fn brief(self) -> String {
        if self.min < self.max { self.to_string() } else { rounded(self.median) }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({} to {})", rounded(self.median), rounded(self.min), rounded(self.max))
    }
}

/// Sorts `values`, and returns their median.
///
/// # Panics
/// If there are no values.
pub(crate) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    (values[(values.len() - 1) / 2] + values[values.len() / 2]) / 2.0
}

/// Prints at most three significant digits, because further ones are noise.
pub(crate) fn rounded(value: f64) -> String {
    if value < 9.995 {
        return format!("{value:.2}");
    }
    if value < 99.95 {
        return format!("{value:.1}");
    }
    let step = 10_f64.powf(value.log10().floor() - 2.0).max(1.0);
    let mut digits = format!("{:.0}", (value / step).round() * step);
    for at in (1..=digits.len().saturating_sub(3)).rev().step_by(3) {
        digits.insert(at, ',');
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_an_even_number_of_rounds_is_not_the_better_round() {
        assert_eq!(Spread::of(vec![4.0, 1.0]), Some(Spread { median: 2.5, min: 1.0, max: 4.0 }));
        assert_eq!(median(&mut [9.0, 1.0, 2.0]), 2.0);
        assert_eq!(Spread::of(Vec::new()), None);
    }

    #[test]
    fn the_confidence_interval_of_the_median_narrows_with_more_rounds() {
        let of = |rounds: u32| Spread::of_median((1..=rounds).map(f64::from).collect());
        assert_eq!(of(0), None);
        assert_eq!(of(5), Some(Spread { median: 3.0, min: 1.0, max: 5.0 }));
        assert_eq!(of(100), Some(Spread { median: 50.5, min: 40.0, max: 61.0 }));
    }

    #[test]
    fn figures_have_three_digits() {
        let printed = [0.274, 6.2, 44.44, 99.97, 999.7, 4_954.0, 123_456.0, 1_234_567.0];
        let expected = ["0.27", "6.20", "44.4", "100", "1,000", "4,950", "123,000", "1,230,000"];
        assert_eq!(printed.map(rounded), expected);
    }
}
