//! Tests of how a copy is split into pieces.

use super::super::file::LocalFile;
use super::*;

#[test]
fn zero_runs_are_detected_per_chunk() {
    let mut data = vec![0; 4 * ZERO_GRAIN + 10];
    assert_eq!(runs(&data), [(data.len(), true)]);
    data[ZERO_GRAIN] = 1;
    let expected = [(ZERO_GRAIN, true), (ZERO_GRAIN, false), (2 * ZERO_GRAIN + 10, true)];
    assert_eq!(runs(&data), expected);
    assert_eq!(runs(&[1, 0]), [(2, false)]);
    assert_eq!(runs(&[]), []);
}

#[test]
fn the_watermark_stops_at_a_gap() {
    let piece = |offset, len| Piece { offset, len, zero: false };
    let mut watermark = Watermark::new(10);
    watermark.finish(&piece(20, 10));
    watermark.finish(&piece(40, 10));
    assert_eq!(watermark.done, 10);
    watermark.finish(&piece(10, 10));
    assert_eq!(watermark.done, 30);
    watermark.finish(&piece(30, 10));
    assert_eq!((watermark.done, watermark.beyond.len()), (50, 0));
}

#[tokio::test]
async fn a_source_is_cut_at_holes_and_boundaries_up_to_the_targets_end() {
    let directory = tempfile::tempdir().unwrap();
    let file = LocalFile::create(&directory.path().join("image"), 5 << 20, 0).unwrap();
    file.write(1 << 20, vec![1; 3 << 19].into()).await.unwrap();
    let source = Endpoint::File(Arc::new(file));
    let mut planner = Planner::new(source, 4096, 3 << 30);
    let mut pieces = Vec::new();
    while let Some(Piece { offset, len, zero }) = planner.next().await.unwrap() {
        pieces.push((offset, offset + len, zero));
    }
    let mib = |mib: u64| mib << 20;
    let data_end = mib(1) + (3 << 19);
    let expected = [
        (4096, mib(1), true),
        (mib(1), mib(2), false),
        (mib(2), data_end, false),
        (data_end, mib(5), true),
        (mib(5), mib(5 + 1024), true),
        (mib(5 + 1024), mib(5 + 2048), true),
        (mib(5 + 2048), mib(3072), true),
    ];
    assert_eq!(pieces, expected);
}
