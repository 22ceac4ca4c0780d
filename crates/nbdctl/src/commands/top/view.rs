//! Renders the screen of `nbdctl top`, and handles key presses.

use std::time::Duration;

use nbd_api::RecentIo;
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

use super::sample::{DirectionRate, Rate, Rates, Sample, VolumeSort};
use crate::commands::shard::{health, optional};
use crate::human;
use crate::output::{Cell, Column, Style, Table};

/// The refresh intervals that `+` and `-` step through.
const INTERVALS: [Duration; 8] = [
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(60),
];

/// The shard table takes at most the screen height divided by this number.
const SHARDS_HEIGHT_DIVISOR: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    Char(char),
    Up,
    Down,
    PageUp,
    PageDown,
    Home,
    End,
    CtrlC,
    CtrlZ,
}

/// The effect of a key press.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyEffect {
    Redraw,
    /// Redraw, and restart the refresh timer.
    IntervalChanged,
    Nothing,
    Quit,
    Suspend,
}

/// The state of the display.
#[derive(Debug)]
pub(super) struct View {
    server: String,
    pub(super) interval: Duration,
    pub(super) paused: bool,
    sort: VolumeSort,
    reverse: bool,
    /// The index of the first visible volume.
    top: usize,
    /// The number of volumes that fitted on the screen at the last draw.
    rows_max: usize,
    rates: Rates,
    error_line: Option<String>,
}

impl View {
    pub(super) fn new(server: String, sort: VolumeSort) -> Self {
        Self {
            server,
            interval: INTERVALS[3],
            paused: false,
            sort,
            reverse: false,
            top: 0,
            rows_max: 1,
            rates: Rates::default(),
            error_line: None,
        }
    }

    /// Shows the first sample, which has no rates yet.
    pub(super) fn shards_only(&mut self, sample: &Sample) {
        self.update(Rates::between(sample, sample), &[]);
    }

    pub(super) fn update(&mut self, rates: Rates, missing: &[u32]) {
        self.rates = rates;
        self.rates.sort(self.sort, self.reverse);
        let shards: Vec<String> = missing.iter().map(u32::to_string).collect();
        self.error_line =
            (!missing.is_empty()).then(|| format!("no answer from shard {}", shards.join(", ")));
    }

    /// Shows an error below the last known data.
    pub(super) fn fail(&mut self, error_line: String) {
        self.error_line = Some(error_line);
    }

    pub(super) fn press(&mut self, key: Key) -> KeyEffect {
        let last = self.rates.volumes.len().saturating_sub(1);
        match key {
            Key::CtrlC | Key::Char('q' | 'Q') => return KeyEffect::Quit,
            Key::CtrlZ => return KeyEffect::Suspend,
            Key::Char('i') => self.order(VolumeSort::Iops),
            Key::Char('b') => self.order(VolumeSort::Bandwidth),
            Key::Char('l') => self.order(VolumeSort::Latency),
            Key::Char('s') => self.order(VolumeSort::Sessions),
            Key::Char('n') => self.order(VolumeSort::Name),
            Key::Char('r') => {
                self.reverse = !self.reverse;
                self.rates.sort(self.sort, self.reverse);
            }
            Key::Char('p') => self.paused = !self.paused,
            Key::Char('+') => {
                let longer = INTERVALS.into_iter().find(|interval| *interval > self.interval);
                self.interval = longer.unwrap_or(self.interval);
                return KeyEffect::IntervalChanged;
            }
            Key::Char('-') => {
                let shorter = INTERVALS.into_iter().rfind(|interval| *interval < self.interval);
                self.interval = shorter.unwrap_or(self.interval);
                return KeyEffect::IntervalChanged;
            }
            Key::Up => self.top = self.top.saturating_sub(1),
            Key::Down => self.top = (self.top + 1).min(last),
            Key::PageUp => self.top = self.top.saturating_sub(self.rows_max),
            Key::PageDown => self.top = (self.top + self.rows_max).min(last),
            Key::Home => self.top = 0,
            Key::End => self.top = (last + 1).saturating_sub(self.rows_max),
            Key::Char(_) => return KeyEffect::Nothing,
        }
        KeyEffect::Redraw
    }

    fn order(&mut self, by: VolumeSort) {
        self.sort = by;
        self.top = 0;
        self.rates.sort(by, self.reverse);
    }

    /// Renders exactly `height` lines of at most `width` columns.
    pub(super) fn lines(&mut self, width: usize, height: usize, colours: bool) -> Vec<String> {
        let mut lines = vec![self.title(colours), cluster_line(&self.rates).unwrap_or_default()];
        let ((shard_columns, shard_rows), (columns, rows)) = tables(&self.rates);
        let rows_max = (height / SHARDS_HEIGHT_DIVISOR).max(2);
        lines.extend(table_lines(shard_columns, shard_rows, 0, rows_max, colours));
        lines.push(String::new());
        // The header and the status line take one row each.
        self.rows_max = height.saturating_sub(lines.len() + 2).max(1);
        self.top = self.top.min(rows.len().saturating_sub(self.rows_max));
        lines.extend(table_lines(columns, rows, self.top, self.rows_max + 1, colours));
        lines.truncate(height.saturating_sub(1));
        lines.resize(height.saturating_sub(1), String::new());
        lines.push(self.last_line(colours));
        lines.iter().map(|line| fit(line, width)).collect()
    }

    fn title(&self, colours: bool) -> String {
        let paused = if self.paused { ", paused" } else { "" };
        let interval = nbd_service::HumanDuration::new(self.interval);
        let title = Cell::new(format!("nbdctl top  {}", self.server), Style::Strong);
        let reversed = if self.reverse { ", reversed" } else { "" };
        let (title, sort) = (title.styled(colours), self.sort.word());
        format!("{title}  every {interval}{paused}, by {sort}{reversed}")
    }

    fn last_line(&self, colours: bool) -> String {
        match &self.error_line {
            Some(error_line) => Cell::new(human::visible(error_line), Style::Bad).styled(colours),
            None => {
                let keys =
                    "q quit  i/b/l/s/n sort  r reverse  arrows scroll  +/- interval  p pause";
                Cell::new(keys, Style::Dim).styled(colours)
            }
        }
    }
}

/// Columns and rows.
type Content = (Vec<Column>, Vec<Vec<Cell>>);

/// Builds the shard table and the volume table.
pub(super) fn tables(rates: &Rates) -> (Content, Content) {
    let flows = [
        Column::right("READ/s"),
        Column::right("WRITE/s"),
        Column::right("READ"),
        Column::right("WRITE"),
        Column::right("R-LAT"),
        Column::right("W-LAT"),
        Column::right("R-P50"),
        Column::right("R-P99"),
        Column::right("W-P50"),
        Column::right("W-P99"),
    ];
    let shards = [
        Column::right("SHARD"),
        Column::left("HEALTH"),
        Column::left("LEADER"),
        Column::right("LAG"),
        Column::right("SESSIONS"),
    ];
    let shard_rows = rates.shards.iter().map(|shard| {
        let mut row = vec![
            Cell::number(shard.shard.into()),
            health(shard.health),
            optional(shard.leader.as_deref()),
            shard.lag.map_or_else(Cell::none, Cell::number),
            Cell::number(shard.sessions.into()),
        ];
        row.extend(cells(shard.rate));
        row.extend(percentiles(shard.recent).map(|text| text.map_or_else(Cell::none, Cell::from)));
        row
    });
    let volumes = [Column::left("VOLUME"), Column::right("SHARD"), Column::right("SESSIONS")];
    let snapshots = [Column::right("SNAPSHOTS"), Column::right("SNAP-USED")];
    let volume_rows = rates.volumes.iter().map(|volume| {
        let mut row = vec![
            human::name(&volume.name).into(),
            Cell::number(volume.shard.into()),
            Cell::number(volume.sessions.into()),
        ];
        row.extend(cells(volume.rate));
        row.extend(percentiles(volume.recent).map(|text| text.map_or_else(Cell::none, Cell::from)));
        row.push(Cell::number(volume.snapshots.count.into()));
        row.push(human::amount(volume.snapshots.allocated).into());
        row
    });
    (
        (shards.into_iter().chain(flows.clone()).collect(), shard_rows.collect()),
        (volumes.into_iter().chain(flows).chain(snapshots).collect(), volume_rows.collect()),
    )
}

/// The percentiles of the whole cluster, if it has several shards.
pub(super) fn cluster_line(rates: &Rates) -> Option<String> {
    let [r50, r99, w50, w99] =
        percentiles(Some(rates.cluster?)).map(|text| text.unwrap_or_else(|| "-".to_owned()));
    Some(format!("all shards: read p50 {r50}, p99 {r99}; write p50 {w50}, p99 {w99}"))
}

/// p50 and p99 of reads, and then of writes.
fn percentiles(recent: Option<RecentIo>) -> [Option<String>; 4] {
    let RecentIo { reads, writes } = recent.unwrap_or_default();
    #[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
    let shown = |us: Option<u64>| us.map(|us| human::latency(us as f64));
    [reads.p50_us, reads.p99_us, writes.p50_us, writes.p99_us].map(shown)
}

fn cells(rate: Option<Rate>) -> [Cell; 6] {
    let Some(Rate { read, write }) = rate else { return [(); 6].map(|()| Cell::none()) };
    let latency = |flow: DirectionRate| {
        flow.latency_us.map_or_else(Cell::none, |us| human::latency(us).into())
    };
    [
        human::frequency(read.iops).into(),
        human::frequency(write.iops).into(),
        human::bandwidth(read.bandwidth).into(),
        human::bandwidth(write.bandwidth).into(),
        latency(read),
        latency(write),
    ]
}

/// Renders the header and the rows from `top` on, in at most `rows_max` lines. Column widths depend
/// on all rows, so scrolling does not move the columns.
fn table_lines(
    columns: Vec<Column>,
    rows: Vec<Vec<Cell>>,
    top: usize,
    rows_max: usize,
    colours: bool,
) -> Vec<String> {
    let text = Table::new(columns, colours).block(rows);
    let mut lines = text.lines().map(str::to_owned);
    let titles = lines.next();
    titles.into_iter().chain(lines.skip(top)).take(rows_max).collect()
}

/// Truncates a line to `width` columns. Escape sequences have no width.
fn fit(line: &str, width: usize) -> String {
    let (mut fitting, mut used, mut escaped) = (String::new(), 0, false);
    if !line.contains('\x1b') && line.width() <= width {
        return line.to_owned();
    }
    for c in line.chars() {
        if escaped || c == '\x1b' {
            escaped = c != 'm';
            fitting.push(c);
            continue;
        }
        used += c.width().unwrap_or(0);
        if used <= width {
            fitting.push(c);
        }
    }
    fitting
}

#[cfg(test)]
mod tests;
