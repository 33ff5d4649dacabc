//! One partition. Of two writes to a cell the one with the higher timestamp wins, in whichever order they arrive. At equal
//! timestamps a deletion wins, and otherwise the greater value.

use super::Bound;
use super::schema::Value;
use super::statement::{Operand, Relation, Restriction, Verb};
use std::collections::BTreeMap;

/// The pseudo-column that `INSERT` writes. It keeps a row alive whose other cells are null.
const MARKER: usize = usize::MAX;

/// A value, with the timestamp of its write.
#[derive(Clone)]
struct Cell {
    timestamp: i64,
    value: Value,
}

/// A row's cells, by column.
#[derive(Clone, Default)]
struct Row(BTreeMap<usize, Cell>);

impl Row {
    fn is_live(&self) -> bool {
        self.0.values().any(|cell| cell.value != Value::Null)
    }

    fn set(&mut self, column: usize, timestamp: i64, value: &Value) {
        // The write with the higher timestamp wins. If the timestamps are equal, a deletion wins over a value, and of
        // two values the greater wins.
        let wins_over = |old: &Cell| {
            (timestamp, *value == Value::Null, value) > (old.timestamp, old.value == Value::Null, &old.value)
        };
        if self.0.get(&column).is_none_or(wins_over) {
            let value = value.clone();
            self.0.insert(column, Cell { timestamp, value });
        }
    }

    fn delete(&mut self, timestamp: i64) {
        self.0.retain(|_, cell| cell.timestamp > timestamp);
    }
}

#[derive(Clone, Default)]
pub(super) struct Partition {
    statics: Row,
    /// The rows, by clustering key.
    rows: BTreeMap<Vec<Value>, Row>,
    /// Each deletion's timestamp, and the restrictions that select its rows. A deletion without restrictions covers the
    /// whole partition, including the static columns.
    tombstones: Vec<(i64, Vec<Restriction>)>,
}

fn covers(restrictions: &[Restriction], key: &[Value]) -> bool {
    restrictions
        .iter()
        .all(|(at, operator, value)| operator.holds(&key[*at], value))
}

/// The clustering key of the row that a write names.
fn clustering_key(write: Bound<'_>) -> Vec<Value> {
    write
        .restrictions()
        .into_iter()
        .map(|(_, _, value)| value)
        .collect()
}

fn column(relation: &Relation) -> usize {
    match relation.operand {
        Operand::Column(at) => at,
        Operand::Token | Operand::Limit => panic!("only columns are assigned or tested"),
    }
}

impl Partition {
    fn cell<'a>(&'a self, bound: Bound<'_>, row: Option<&'a Row>, column: usize) -> &'a Value {
        let row = if bound.table().columns[column].is_static {
            Some(&self.statics)
        } else {
            row
        };
        row.and_then(|row| row.0.get(&column))
            .map_or(&Value::Null, |cell| &cell.value)
    }

    /// Whether the statement's conditions hold.
    pub(super) fn satisfies(&self, write: Bound<'_>) -> bool {
        let row = self.rows.get(&clustering_key(write));
        let holds = |it: &Relation| {
            it.operator
                .holds(self.cell(write, row, column(it)), write.value(&it.term))
        };
        !(write.0.if_not_exists && row.is_some_and(Row::is_live)) && write.0.conditions.iter().all(holds)
    }

    pub(super) fn write(&mut self, write: Bound<'_>, timestamp: i64) {
        if write.0.verb == Verb::Delete {
            self.delete(write.restrictions(), timestamp);
            return;
        }

        let key = clustering_key(write);
        let cells = write
            .0
            .assignments
            .iter()
            .map(|it| (column(it), write.value(&it.term)));
        // Any value but null would do for the marker, which keeps an inserted row alive without other cells.
        let marker = (write.0.verb == Verb::Insert).then_some((MARKER, &Value::Int(0)));

        for (column, value) in cells.chain(marker) {
            let is_static = write.table().columns.get(column).is_some_and(|it| it.is_static);
            let is_deleted = self.tombstones.iter().any(|(deleted_at, restrictions)| {
                *deleted_at >= timestamp
                    && if is_static {
                        // Only a deletion of the whole partition covers static cells.
                        restrictions.is_empty()
                    } else {
                        covers(restrictions, &key)
                    }
            });
            if is_deleted {
                continue;
            }

            let row = if is_static {
                &mut self.statics
            } else {
                self.rows.entry(key.clone()).or_default()
            };
            row.set(column, timestamp, value);
        }
    }

    fn delete(&mut self, restrictions: Vec<Restriction>, timestamp: i64) {
        if restrictions.is_empty() {
            self.statics.delete(timestamp);
        }
        self.rows.retain(|key, row| {
            if covers(&restrictions, key) {
                row.delete(timestamp);
            }
            !row.0.is_empty()
        });
        self.tombstones.push((timestamp, restrictions));
    }

    /// The query's results from this partition, which has this token and key.
    pub(super) fn read(&self, query: Bound<'_>, token: i64, key: &[Value]) -> Vec<Vec<Value>> {
        let table = query.table();
        let restrictions = query.restrictions();
        let result = |row: Option<(&Vec<Value>, &Row)>| {
            let value = |operand: &Operand| match *operand {
                Operand::Column(at) if at < table.partition_len => key[at].clone(),
                Operand::Column(at) if at < table.key_len => row.map_or(Value::Null, |(clustering, _)| {
                    clustering[at - table.partition_len].clone()
                }),
                Operand::Column(at) => self.cell(query, row.map(|(_, cells)| cells), at).clone(),
                // The parser never puts `Limit` among the results.
                Operand::Token | Operand::Limit => Value::Int(token),
            };
            query.0.results.iter().map(value).collect()
        };

        let rows = self
            .rows
            .iter()
            .filter(|(key, row)| covers(&restrictions, key) && row.is_live())
            .map(Some);
        let limit = if query.0.is_distinct {
            1
        } else {
            query.partition_limit()
        };
        let mut results: Vec<_> = if query.0.is_descending {
            rows.rev().take(limit).map(result).collect()
        } else {
            rows.take(limit).map(result).collect()
        };

        // A partition that has only static cells still gives one row.
        if results.is_empty() && restrictions.is_empty() && self.statics.is_live() {
            results.push(result(None));
        }
        results
    }
}
