//! Waits until the clients of a mirror have copied the files of a warm-up.

use std::time::{Duration, Instant};

use blockstore::store::warmup::Action;

use super::{Options, Piece, pass};
use crate::show::failure::{Failure, Outcome};
use crate::show::progress;

/// The pause between two looks at what is missing.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Copiers find a new leader well within this time.
const WITHOUT_COPIER: Duration = Duration::from_secs(20);

/// With a low copy limit, one object can take minutes.
const WITHOUT_PROGRESS: Duration = Duration::from_secs(600);

fn missing(piece: &Piece<'_>) -> u64 {
    piece.warmed().map_or(0, |it| it.missing_bytes)
}

/// Returns when one pass over all pieces has found nothing missing, or when copying has stalled.
pub(super) fn fill(pieces: &mut [Piece<'_>], options: &Options, json: bool) -> Outcome {
    let total = pieces.iter().map(Piece::length).sum();
    let bar = progress::bar("copy", total, true, json);
    let (mut progressed, mut copier_seen) = (Instant::now(), Instant::now());
    let mut left = 0;
    while progressed.elapsed() < WITHOUT_PROGRESS {
        // Compaction may have moved data that was there, so the last pass covers everything.
        let is_full_pass = left == 0;
        let due = pieces
            .iter_mut()
            .filter(|it| is_full_pass || missing(it) > 0);
        pass(due, Action::Fill, options, true);
        let before = std::mem::replace(&mut left, pieces.iter().map(missing).sum());
        bar.set_position(total.saturating_sub(left));
        match left {
            0 if is_full_pass => break,
            0 => continue,
            _ if left != before => progressed = Instant::now(),
            _ => {}
        }
        let mut waiting = pieces.iter().filter_map(Piece::warmed);
        if waiting.any(|it| it.missing_bytes > 0 && it.has_copier) {
            copier_seen = Instant::now();
        } else if copier_seen.elapsed() >= WITHOUT_COPIER {
            bar.finish_and_clear();
            return Err(
                Failure::new("nobody copies objects into the replica bucket")
                    .hint("run `heliofs mirror worker`, which then copies these files"),
            );
        }
        std::thread::sleep(LOOK_EVERY);
    }
    bar.finish_and_clear();
    Ok(())
}
