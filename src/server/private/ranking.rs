//! Selects the workspaces of one page of `/workspaces`, and counts those that match (docs/reference/hosting.md).
//!
//! The selection goes through the workspaces a few hundred at a time and keeps only those that sort first so far.
//! Neither its memory nor the length of a shard's turn therefore grows with the number of workspaces. In a cluster,
//! each node ranks the workspaces that it serves.

use crate::base::http::body::Refusal;
use crate::base::http::query::Query;
use crate::config::{Config, Key};
use crate::protocols::weald::inspect;
use crate::server::rows::{self, ROWS_MAX};
use crate::server::running::Running;
use drover_engine::weald::tenant::State;
use drover_engine::weald::tenant::rows::{RATE_WINDOW_MS, Row, StorageLimits, Unlisted};
use drover_engine::weald::workspace_id;
use drover_storage::RealmId;
use drover_storage::cluster::{Slot, SlotSet};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::canonical_combining_class;

/// Workspaces on a page, unless the request says otherwise.
const PAGE_DEFAULT: usize = 100;
/// The most workspaces on a page.
const PAGE_MAX: usize = 1000;
const STATES: [State; 4] = [State::Active, State::ReadOnly, State::Suspended, State::Deleting];
/// How long to wait for the shards to measure the workspaces' transfer rates: one measuring window, with a margin for
/// the shards' clocks.
const RATE_WAIT: Duration = Duration::from_millis(RATE_WINDOW_MS + 20);

/// What the workspaces are sorted by. Except with `Name`, the highest value comes first, and ties are ordered by name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sort {
    Name,
    Size,
    Traffic,
    Rate,
    Refusals,
    Fullness,
}

const SORTS: [(&str, Sort); 6] = [
    ("name", Sort::Name),
    ("size", Sort::Size),
    ("traffic", Sort::Traffic),
    ("rate", Sort::Rate),
    ("refusals", Sort::Refusals),
    ("fullness", Sort::Fullness),
];

/// A workspace's sort key: the value that is sorted by, highest first, and then its realm id.
type Place = (Reverse<u64>, RealmId);

/// The query parameters that select one page of `GET /workspaces`: the order, the filters, the cursor and the page size.
pub(super) struct Selection {
    pub(super) sort: Sort,
    state: Option<State>,
    /// The text that a name must contain, once both are [`folded`].
    search: String,
    /// The text that a name must equal, once both are in the normalization form NFKC.
    like: Option<String>,
    after: Option<Place>,
    limit: usize,
}

/// The workspaces that pass a selection's filters and come next after its cursor, in its sort order. Nodes of
/// consecutive releases exchange this as JSON, so its format must stay compatible.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Ranking {
    /// The number of workspaces that match, on all pages together.
    pub(super) total: usize,
    /// The workspaces of the page, in sort order. If another page follows, its first workspace is included too.
    pub(super) first: Vec<Ranked>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Ranked {
    pub(super) name: String,
    /// The value by which the workspace is sorted.
    pub(super) figure: u64,
    /// The bytes received and the bytes sent each second.
    pub(super) rates: [u64; 2],
}

impl Selection {
    pub(super) fn parse(query: &str) -> Result<Self, Refusal> {
        let query = Query::parse(
            Some(query),
            &["after", "like", "limit", "search", "sort", "state"],
        )?;
        let sort = query.word("sort", SORTS)?.unwrap_or(Sort::Name);
        let place = |after: &str| {
            let (figure, name) = match sort {
                Sort::Name => ("0", after),
                _ => after.split_once(':')?,
            };
            Some((Reverse(figure.parse().ok()?), workspace_id(name)))
        };
        let refusal = || Query::refuse("after", "must be the \"next\" of a page with the same \"sort\"");
        Ok(Self {
            sort,
            state: query.word("state", STATES.map(|state| (state.as_str(), state)))?,
            search: folded(query.text("search").unwrap_or_default()),
            like: query.text("like").map(|name| name.nfkc().collect()),
            after: query
                .text("after")
                .map(|after| place(after).ok_or_else(refusal))
                .transpose()?,
            limit: query.number("limit", 1..=PAGE_MAX)?.unwrap_or(PAGE_DEFAULT),
        })
    }

    /// Whether the workspaces can be filtered and sorted by their names alone. Any node can then rank all of them,
    /// without asking the nodes that own them.
    pub(super) fn needs_only_names(&self) -> bool {
        self.sort == Sort::Name && self.state.is_none()
    }

    /// Whether the selection needs a workspace's state, size or usage totals, which may have to be read from the store.
    fn needs_stored_figures(&self) -> bool {
        self.state.is_some() || !matches!(self.sort, Sort::Name | Sort::Rate)
    }

    /// Whether the workspace's name passes the filters `search` and `like`.
    fn matches_name(&self, realm: &RealmId) -> bool {
        let name = inspect::name(realm);
        let is_found = self.search.is_empty() || folded(name).contains(&self.search);
        is_found && self.like.as_ref().is_none_or(|like| name.nfkc().eq(like.chars()))
    }

    /// The value by which the row is sorted. `None` if the row fails the state filter or lacks the figures that are
    /// needed.
    fn sort_value_if_matching(&self, row: &Row, limits: &StorageLimits) -> Option<u64> {
        if let Some(state) = self.state {
            let (figures, _) = row.figures()?;
            if figures.state != state {
                return None;
            }
        }

        let sum = |[a, b]: [u64; 2]| a.saturating_add(b);
        match self.sort {
            Sort::Name => Some(0),
            Sort::Rate => Some(sum(row.rates.unwrap_or_default())),
            Sort::Size => row.figures().map(|(it, _)| sum([it.log_bytes, it.media_bytes])),
            Sort::Traffic => row.figures().map(|(_, sums)| sums.traffic_bytes),
            Sort::Refusals => row.figures().map(|(_, sums)| sums.refusals),
            Sort::Fullness => row.figures().map(|(it, _)| it.fullness(limits)),
        }
    }

    /// Ranks the workspaces in `slots`, or all workspaces if that is `None`. Nodes ask each other for a ranking of
    /// their slots only if names alone do not suffice, so the shortcut for an unfiltered list by name ignores `slots`.
    ///
    /// # Errors
    /// If the store does not answer, or this node does not serve one of the workspaces.
    pub(super) async fn rank(&self, running: &Running, slots: Option<&SlotSet>) -> anyhow::Result<Ranking> {
        // The directory lists workspaces by name, so an unfiltered page in that order is just a range of it.
        if self.needs_only_names() && self.search.is_empty() && self.like.is_none() {
            let after = self
                .after
                .as_ref()
                .map_or(workspace_id(""), |(_, realm)| realm.clone());
            // One workspace more than the page holds shows whether another page follows.
            let realms = running.directory.realms_after(&after, self.limit + 1, |_| true);
            let no_figure = Reverse(0);
            let no_rates = [0; 2];
            let first = realms
                .into_iter()
                .map(|realm| ranked(((no_figure, realm), no_rates)));
            let workspace_count = running.directory.realm_count();
            return Ok(Ranking {
                total: workspace_count,
                first: first.collect(),
            });
        }

        let (ranking, has_rates) = self.walk(running, slots).await?;
        if has_rates || self.sort != Sort::Rate {
            return Ok(ranking);
        }

        // A transfer rate is measured between two samples. For some workspaces, the walk has taken only the first.
        tokio::time::sleep(RATE_WAIT).await;
        let (ranking, _) = self.walk(running, slots).await?;
        Ok(ranking)
    }

    /// Ranks the matching workspaces in `slots`, or in all slots if that is `None`. Also returns whether all their
    /// transfer rates were known. A rate needs two samples, so a second walk may find those that are missing.
    async fn walk(&self, running: &Running, slots: Option<&SlotSet>) -> anyhow::Result<(Ranking, bool)> {
        let limits = storage_limits(&running.current());

        // The heap keeps the entries that sort first, with the last of them on top. It holds one entry more than the
        // page, which shows whether another page follows.
        let mut best = BinaryHeap::new();
        let mut total = 0;
        let mut has_rates = true;
        let mut last = workspace_id("");
        loop {
            let mut rows = Row::after(&running.directory, &last, ROWS_MAX);
            let Some(end) = rows.last() else { break };
            last = end.realm.clone();
            rows.retain(|row| {
                self.matches_name(&row.realm)
                    && slots.is_none_or(|slots| slots.contains(Slot::of(&row.realm)))
            });

            // The shards supply the transfer rates, and whichever other figures they have in memory.
            if !self.needs_only_names() {
                rows = rows::ask_shards(running, rows).await?;
            }
            if self.needs_stored_figures() {
                rows = rows::read(running, rows).await?;
            }

            for row in rows {
                // One damaged workspace must not hide all others.
                if row.unlisted == Some(Unlisted::Damaged) {
                    tracing::warn!("a damaged workspace is left out of a sorted or filtered list");
                }
                if row.unlisted.is_some() {
                    continue;
                }
                let Some(figure) = self.sort_value_if_matching(&row, &limits) else {
                    continue;
                };

                total += 1;
                has_rates &= row.rates.is_some();

                let place = (Reverse(figure), row.realm);
                if self.after.as_ref().is_some_and(|after| place <= *after) {
                    continue;
                }
                let entry = (place, row.rates.unwrap_or_default());
                if best.len() <= self.limit {
                    best.push(entry);
                } else if let Some(mut worst) = best.peek_mut().filter(|worst| entry < **worst) {
                    *worst = entry;
                }
            }
            tokio::task::yield_now().await;
        }

        let first = best.into_sorted_vec().into_iter().map(ranked).collect();
        Ok((Ranking { total, first }, has_rates))
    }

    /// Truncates a ranking to the page size. Returns the `after` cursor of the next page, or `None` if no page
    /// follows.
    pub(super) fn cut(&self, ranking: &mut Ranking) -> Option<String> {
        let has_more = ranking.first.len() > self.limit;
        ranking.first.truncate(self.limit);
        if !has_more {
            return None;
        }

        let Ranked { name, figure, .. } = ranking.first.last()?;
        Some(match self.sort {
            Sort::Name => name.clone(),
            _ => format!("{figure}:{name}"),
        })
    }
}

/// The relay's limits on what a workspace stores.
pub(super) fn storage_limits(config: &Config) -> StorageLimits {
    StorageLimits {
        log_bytes: config.bytes(Key::MaxLogGb),
        media_bytes: config.bytes(Key::MaxStorageGb),
        control_bytes: config.limit(Key::WorkspaceControlBytes),
    }
}

/// A text as the search compares it: without accents, and in upper case. Unlike lower case, that makes `ß` match `ss`.
fn folded(text: &str) -> String {
    // Decomposing turns each accent into a character of its own. Composing again keeps a search from matching a part
    // of a Japanese or Korean syllable.
    let letters = text.nfkd().filter(|&it| !is_accent(it)).nfc();

    let mut folded = String::new();
    for letter in letters.flat_map(char::to_uppercase) {
        match latin_in_ascii(letter) {
            Some(ascii) => folded.push_str(&ascii.to_ascii_uppercase()),
            None => folded.push(letter),
        }
    }
    folded
}

/// The ASCII spelling of a Latin letter that does not decompose, such as `Ł`, `Ø` or `Æ`. Other scripts are not
/// transliterated, since many of their words would then match each other.
fn latin_in_ascii(character: char) -> Option<&'static str> {
    let is_latin_letter = matches!(character, '\u{c0}'..='\u{24f}') && character.is_alphabetic();
    if !is_latin_letter {
        return None;
    }
    deunicode::deunicode_char(character)
}

/// Whether a character is a mark that people leave out when they type a word, unlike one that makes it another word.
fn is_accent(character: char) -> bool {
    // Class 0 is no mark, 8 voices a kana, and 9 is a virama. From 84 to 132 are the vowels and tones of Telugu, Thai,
    // Lao and Tibetan.
    !matches!(canonical_combining_class(character), 0 | 8 | 9 | 84..=132)
}

fn ranked(((Reverse(figure), realm), rates): (Place, [u64; 2])) -> Ranked {
    let name = inspect::name(&realm).to_owned();
    Ranked { name, figure, rates }
}

impl Ranking {
    /// Merges `other`, which ranks a different set of workspaces, into this ranking, and sorts the result again.
    pub(super) fn merge(&mut self, other: Self) {
        self.total += other.total;
        self.first.extend(other.first);
        self.first
            .sort_by(|a, b| (b.figure, &a.name).cmp(&(a.figure, &b.name)));
    }
}
