use nbd_api::{HealthStatus, RecentRequests, SnapshotUse};

use super::super::sample::{ShardRate, VolumeRate};
use super::*;

fn view(volumes: usize) -> View {
    let flow = DirectionRate { iops: 100.0, bandwidth: 409_600.0, latency_us: Some(250.0) };
    let rate = Some(Rate { read: flow, write: DirectionRate::default() });
    let reads = RecentRequests { p50_us: Some(190), p99_us: Some(3400), ..Default::default() };
    let recent = Some(RecentIo { reads, ..RecentIo::default() });
    let shard = ShardRate {
        shard: 0,
        health: HealthStatus::Ok,
        leader: Some("nbd-1-1".to_owned()),
        sessions: 1,
        lag: Some(0),
        rate,
        recent,
    };
    let snapshots = SnapshotUse { count: 3, allocated: 1 << 20, ..SnapshotUse::default() };
    let volume =
        |n| VolumeRate { name: format!("v{n:02}"), shard: 0, sessions: 1, rate, recent, snapshots };
    let mut view = View::new("http://x".to_owned(), VolumeSort::Iops);
    let rates =
        Rates { shards: vec![shard], volumes: (0..volumes).map(volume).collect(), cluster: recent };
    view.update(rates, &[]);
    view
}

fn screen(view: &mut View, width: usize, height: usize) -> String {
    let lines = view.lines(width, height, false);
    assert_eq!(lines.len(), height);
    for line in &lines {
        assert!(line.width() <= width, "{line}");
    }
    lines.join("\n")
}

#[test]
fn the_view_fits_any_screen_size() {
    let mut view = view(50);
    let text = screen(&mut view, 100, 24);
    assert!(text.contains("VOLUME  SHARD  SESSIONS  READ/s  WRITE/s"), "{text}");
    assert!(text.contains("v00         0         1     100        0  400KiB/s"), "{text}");
    assert!(text.contains("250us"), "{text}");
    for (width, height) in [(1, 1), (20, 5), (300, 100), (80, 2)] {
        screen(&mut view, width, height);
    }
    for line in view.lines(10, 24, true) {
        assert!(!line.contains('\x1b') || line.ends_with("\x1b[0m"), "{line:?}");
    }
}

#[test]
fn percentiles_are_shown_for_the_cluster_for_shards_and_for_volumes() {
    let text = screen(&mut view(1), 140, 24);
    assert!(text.contains("all shards: read p50 190us, p99 3.40ms; write p50 -, p99 -"), "{text}");
    let lines_with = |cells: &[&str]| {
        let words = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        words.filter(|words| words.windows(cells.len()).any(|part| part == cells)).count()
    };
    assert_eq!(lines_with(&["R-P50", "R-P99", "W-P50", "W-P99"]), 2, "{text}");
    assert_eq!(lines_with(&["190us", "3.40ms", "-", "-"]), 2, "{text}");
    assert_eq!(lines_with(&["W-P99", "SNAPSHOTS", "SNAP-USED"]), 1, "{text}");
    assert_eq!(lines_with(&["-", "3", "1MiB"]), 1, "{text}");
}

#[test]
fn keys_scroll_within_the_list() {
    let mut view = view(50);
    screen(&mut view, 80, 24);
    assert_eq!(view.press(Key::Down), KeyEffect::Redraw);
    let text = screen(&mut view, 80, 24);
    assert!(!text.contains("v00") && text.contains("v01"), "{text}");
    view.press(Key::End);
    let text = screen(&mut view, 80, 24);
    assert!(text.contains("v49") && !text.contains("v01"), "{text}");
    view.press(Key::PageDown);
    assert_eq!(screen(&mut view, 80, 24), text);
    view.press(Key::Home);
    view.press(Key::Up);
    assert!(screen(&mut view, 80, 24).contains("v00"));
}

#[test]
fn keys_change_order_and_interval() {
    let mut view = view(3);
    assert_eq!(view.press(Key::Char('n')), KeyEffect::Redraw);
    assert_eq!(view.press(Key::Char('r')), KeyEffect::Redraw);
    let text = screen(&mut view, 80, 24);
    assert!(text.contains("by name, reversed"), "{text}");
    assert!(text.find("v02").unwrap() < text.find("v00").unwrap(), "{text}");
    assert_eq!(view.press(Key::Char('-')), KeyEffect::IntervalChanged);
    assert!(screen(&mut view, 80, 24).contains("every 500ms"));
    for _ in 0..20 {
        view.press(Key::Char('+'));
    }
    assert!(screen(&mut view, 80, 24).contains("every 1m"));
    assert_eq!(view.press(Key::Char('q')), KeyEffect::Quit);
    assert_eq!(view.press(Key::CtrlC), KeyEffect::Quit);
    assert_eq!(view.press(Key::Char('x')), KeyEffect::Nothing);
}

#[test]
fn errors_appear_below_the_last_data() {
    let mut view = view(3);
    view.fail("error: no control API at http://x: connection refused".to_owned());
    let text = screen(&mut view, 80, 24);
    assert!(text.contains("v00"), "{text}");
    assert!(text.lines().last().unwrap().contains("connection refused"), "{text}");
    view.update(Rates::default(), &[1]);
    assert!(screen(&mut view, 80, 24).ends_with("no answer from shard 1"));
}
