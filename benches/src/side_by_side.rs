//! A Markdown table with a column for each system, which is printed row by row.
//!
//! Bounds apply to the first system. Each ratio divides its figure by another of the same round.

use anyhow::Result;

use crate::bounds::Bound;
use crate::rounds::order;
use crate::spread::Spread;

/// One figure: for each system, a value for each round.
pub(crate) type Values = Vec<Vec<f64>>;

pub(crate) struct SideBySide {
    systems: usize,
}

impl SideBySide {
    /// Prints the headings.
    pub(crate) fn begin<'a>(title: &str, systems: impl Iterator<Item = &'a str>) -> Self {
        let names: Vec<&str> = systems.collect();
        let first = names[0];
        let others: Vec<_> =
            names[1..].iter().map(|it| format!(" {it} | {first}/{it} |")).collect();
        println!("\n| {title} | {first} | bound | met |{}", others.concat());
        println!("|{}", " --- |".repeat(2 + 2 * names.len()));
        Self { systems: names.len() }
    }

    /// `values` may lack the last systems.
    pub(crate) fn print(&self, what: &str, values: &[Vec<f64>], bound: Option<Bound>) {
        println!("{}", self.row(what, values, bound));
    }

    fn row(&self, what: &str, values: &[Vec<f64>], bound: Option<Bound>) -> String {
        let cell = |values| Spread::of(values).map(Spread::brief).unwrap_or_default();
        let first = &values[0];
        let verdict =
            bound.zip(Spread::of(first.clone())).map(|(bound, it)| bound.judge(it.median));
        let (limit, met) = verdict.unwrap_or_default();
        let mut cells = vec![what.to_owned(), cell(first.clone()), limit, met.to_owned()];
        for other in &values[1..] {
            cells.extend([cell(other.clone()), cell(ratios(first, other))]);
        }
        cells.resize(2 + 2 * self.systems, String::new());
        format!("| {} |", cells.join(" | "))
    }
}

/// Measures the systems in turn. Each run gives `N` figures.
pub(crate) fn in_turn<T, const N: usize>(
    rounds: u32,
    systems: &[T],
    mut measure: impl FnMut(&T) -> Result<[f64; N]>,
) -> Result<[Values; N]> {
    let mut figures: [Values; N] = std::array::from_fn(|_| vec![Vec::new(); systems.len()]);
    for index in (0..rounds).flat_map(|round| order(round, systems.len())) {
        for (figure, value) in figures.iter_mut().zip(measure(&systems[index])?) {
            figure[index].push(value);
        }
    }
    Ok(figures)
}

/// Leaves out each round whose reference is zero.
pub(crate) fn ratios(values: &[f64], references: &[f64]) -> Vec<f64> {
    let ratios = values.iter().zip(references).map(|(value, reference)| value / reference);
    ratios.filter(|ratio| ratio.is_finite()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_ratios_of_equal_rounds_and_judges_the_first_system() {
        let mut runs = [1.0, 2.0, 6.0, 3.0].into_iter();
        let [values] = in_turn(2, &["new", "old"], |_| Ok([runs.next().unwrap()])).unwrap();
        assert_eq!(
            SideBySide { systems: 3 }.row("a", &values, Some(Bound::AtMost(2.0))),
            "| a | 2.00 (1.00 to 3.00) | at most 2 | yes | 4.00 (2.00 to 6.00) | 0.50 |  |  |"
        );
    }
}
