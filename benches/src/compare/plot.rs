//! Draws the rates as SVG: a panel for each workload, with a bar for each system.

use super::report::Report;
use crate::rounds::{Outcome, Run};
use crate::spread::rounded;

const COLUMNS: usize = 2;
const MARGIN: f64 = 20.0;
const PANEL_WIDTH: f64 = 480.0;
/// The width of the names, left of the bars.
const NAME_WIDTH: f64 = 90.0;
/// The length of the highest rate of a panel. The figures need the rest of the panel.
const BAR_WIDTH: f64 = 300.0;
const LINE_HEIGHT: f64 = 20.0;

const OWN_COLOUR: &str = "#d9600f";
const OTHER_COLOUR: &str = "#a3b1bf";
const NOTE: &str = r##"font-size="12" fill="#555""##;

pub(super) fn svg(report: &Report) -> String {
    let title = "Durable writes and reads: longer bars are better";
    let mut body = text(MARGIN, 30.0, r#"font-size="18" font-weight="bold""#, title);
    let method = format!("Bars are medians, lines are ranges. Rounds: {}.", report.rounds);
    body += &text(MARGIN, 50.0, NOTE, &format!("{method} Each panel has its own scale."));
    let mut y = 86.0;
    for row in report.outcomes.chunks(COLUMNS) {
        for (column, outcome) in row.iter().enumerate() {
            body += &panel(outcome, MARGIN + column as f64 * PANEL_WIDTH, y);
        }
        let bars = row.iter().map(|outcome| outcome.series.len()).max().unwrap_or_default();
        y += (bars + 2) as f64 * LINE_HEIGHT;
    }
    let systems = report.systems.iter().map(|(name, description)| format!("{name}: {description}"));
    for line in systems.chain([format!("{}; {}", report.date, report.machine)]) {
        body += &text(MARGIN, y, NOTE, &line);
        y += 16.0;
    }
    let width = 2.0 * MARGIN + COLUMNS as f64 * PANEL_WIDTH;
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{y}"
 viewBox="0 0 {width} {y}" font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="white"/>
{body}</svg>
"#
    )
}

/// Draws one workload. `top` is the baseline of its title.
fn panel(outcome: &Outcome, left: f64, top: f64) -> String {
    let job = outcome.workload.job;
    let title = format!("{} ({}, {})", outcome.workload.title, job.unit(), outcome.durations());
    let mut panel = text(left, top, r#"font-weight="bold""#, &title);
    let rates = outcome.series.iter().flat_map(|series| series.values(Run::rate));
    let scale = BAR_WIDTH / rates.fold(f64::MIN_POSITIVE, f64::max);
    let zero = left + NAME_WIDTH;
    for (index, series) in outcome.series.iter().enumerate() {
        let Some(rate) = series.spread(Run::rate) else { continue };
        let baseline = top + (index + 1) as f64 * LINE_HEIGHT;
        let (y, middle, width) = (baseline - 12.0, baseline - 4.5, rate.median * scale);
        let (min, max) = (zero + rate.min * scale, zero + rate.max * scale);
        let fill = if index == 0 { OWN_COLOUR } else { OTHER_COLOUR };
        panel += &text(zero - 8.0, baseline, r#"text-anchor="end""#, &series.system);
        panel += &format!(
            r#"<rect x="{zero}" y="{y}" width="{width:.1}" height="15" fill="{fill}"/>
<path d="M{min:.1} {middle}m0 -4v8m0 -4H{max:.1}m0 -4v8" stroke="black" fill="none"/>
"#
        );
        panel += &text(max + 6.0, baseline, "", &rounded(rate.median));
    }
    panel
}

fn text(x: f64, y: f64, attributes: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" {attributes}>{content}</text>\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::report::tests::report;

    #[test]
    fn bars_are_to_scale_and_text_is_escaped() {
        let svg = svg(&report());
        assert!(svg.contains(&format!(r#"width="150.0" height="15" fill="{OWN_COLOUR}""#)));
        assert!(svg.contains(&format!(r#"width="300.0" height="15" fill="{OTHER_COLOUR}""#)));
        assert!(svg.contains("&lt;cores> &amp; disks"));
    }
}
