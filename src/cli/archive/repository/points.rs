//! The restore points of a repository. Each archive is one: it restores with those before it in its chain.

use super::{Number, Repository, unless_unavailable};
use crate::base::failure::Failure;
use crate::cli::archive::Location;
use jiff::Timestamp;

/// Parses the argument of `--at` to Unix milliseconds.
pub(in crate::cli::archive) fn parse_time(text: &str) -> Result<u64, String> {
    let time = text.parse::<Timestamp>().ok();
    time.and_then(|time| time.as_millisecond().try_into().ok())
        .ok_or_else(|| {
            "must be a time with its offset from UTC, such as 2026-03-01T14:30Z or 2026-03-01T15:30+01:00"
                .into()
        })
}

/// A time as `--at` takes it.
pub(in crate::cli::archive) fn show_time(ms: u64) -> String {
    let time = i64::try_from(ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

impl Repository<'_> {
    /// When an archive's export began. If it does not say, when it was written.
    pub(super) fn time_ms(&self, number: Number) -> u64 {
        let stated = self.label(number).ok().and_then(|label| label.time_ms);
        stated.or(self.archives[&number].modified_ms).unwrap_or(0)
    }

    /// The newest point, or the newest that is not later than `at_ms`.
    pub(in crate::cli::archive) fn point(&self, at_ms: Option<u64>) -> Result<Number, Failure> {
        let newest = self.archives.keys().next_back().copied();
        let newest =
            newest.ok_or_else(|| Failure::bad_input(format!("there is no chain in {}", self.place)))?;
        let Some(at_ms) = at_ms else { return Ok(newest) };
        let mut points = Vec::new();
        for &number in self.archives.keys() {
            // A copy of an archive under another's name has its time, and must not hide it.
            let is_linked = unless_unavailable(self.check_link(number))?.is_ok();
            points.push((self.time_ms(number), is_linked, number));
        }
        points.sort_unstable();
        let found = points.iter().rfind(|point| point.0 <= at_ms);
        found.map(|point| point.2).ok_or_else(|| {
            Failure::bad_input(format!(
                "the oldest restore point in {} is of {}",
                self.place,
                show_time(points[0].0)
            ))
        })
    }

    /// The archives that restore a point, in order. Fails unless they link up.
    pub(in crate::cli::archive) fn files(&self, point: Number) -> Result<Vec<Location>, Failure> {
        let archives = self.chain(point.0).into_iter().filter(|number| *number <= point);
        archives
            .map(|number| Ok(self.check_link(number).map(|()| self.location(number))?))
            .collect()
    }

    /// A line for each point, from the labels.
    pub(in crate::cli::archive) fn describe(&self) -> Result<String, Failure> {
        let mut text = format!("restore points in {}:\n", self.place);
        for chain in self.chains() {
            let mut is_broken = false;
            for number in self.chain(chain) {
                let linked = unless_unavailable(self.check_link(number).and_then(|()| self.label(number)))?;
                let note = match &linked {
                    _ if is_broken => "  cannot be restored without an earlier archive".into(),
                    Err(problem) => format!("  {}", problem.message),
                    Ok(label) if label.missing_objects > 0 => {
                        format!("  lacks {} object(s)", label.missing_objects)
                    }
                    Ok(label) if !label.predecessors.is_empty() => "  by a restored relay".into(),
                    Ok(_) => String::new(),
                };
                is_broken |= linked.is_err();
                let (time, bytes) = (show_time(self.time_ms(number)), self.archives[&number].bytes);
                text += &format!("{time}  {}  {bytes:>13} bytes{note}\n", number.name());
            }
        }
        Ok(text)
    }

    /// If `point` is damaged, adds the last point before it that is not to the failure of its import. Reads them to be sure.
    pub(in crate::cli::archive) fn name_last_good(&self, point: Number, mut failure: Failure) -> Failure {
        let mut good = None;
        for chain in self.chains().into_iter().rev().filter(|chain| *chain <= point.0) {
            for number in self.chain(chain).into_iter().filter(|number| *number <= point) {
                match unless_unavailable(self.verify(number)) {
                    Ok(Ok(())) => good = Some(number),
                    Ok(Err(_)) => break,
                    Err(_) => return failure,
                }
            }
            if good.is_some() {
                break;
            }
        }
        match good {
            Some(good) if good == point => {}
            Some(good) => {
                let (archive, time) = (self.location(good), show_time(self.time_ms(good)));
                failure.message +=
                    &format!("\nThe last good point is {archive}. To restore it, add --at {time}");
            }
            None => failure.message += "\nNo earlier point can be restored",
        }
        failure
    }
}
