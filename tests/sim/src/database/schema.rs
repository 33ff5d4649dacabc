//! The store's tables and statements, parsed once, and the encoding of values in the CQL protocol.

use super::Bound;
use super::statement::{Arity, Operand, Statement};
use bytes::{Buf, BufMut, Bytes};
use drover_backends::scylla::simulated::{self, Columns};
use scylla::frame::response::result::{CollectionType, ColumnSpec, ColumnType, NativeType, TableSpec};
use std::sync::LazyLock;

/// A value of any type. Values of one type are ordered as the database orders them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value {
    Null,
    /// An integer or a boolean.
    Int(i64),
    /// A blob or a text.
    Bytes(Bytes),
    List(Vec<Value>),
}

impl Value {
    pub(crate) fn int(&self) -> Option<i64> {
        match self {
            Self::Int(number) => Some(*number),
            _ => None,
        }
    }
}

pub(super) struct Column {
    pub(super) name: &'static str,
    kind: NativeType,
    pub(super) is_static: bool,
}

pub(super) struct Table {
    pub(super) name: &'static str,
    /// The table's columns: first those of the partition key, then the clustering columns, then the others.
    pub(super) columns: Vec<Column>,
    pub(super) partition_len: usize,
    /// The number of columns in the primary key: those of the partition key plus the clustering columns.
    pub(super) key_len: usize,
}

impl Table {
    fn parse(&(name, columns, key): &(&'static str, &'static str, &'static str)) -> Self {
        let partition_len = key
            .split_once(')')
            .map_or(1, |(partition, _)| partition.split(',').count());
        let key = Vec::from_iter(key.split(',').map(|name| name.trim_matches([' ', '(', ')'])));

        let column = |text: &'static str| {
            let words = Vec::from_iter(text.split_whitespace());
            let kind = match words[1] {
                "boolean" => NativeType::Boolean,
                "tinyint" => NativeType::TinyInt,
                "int" => NativeType::Int,
                "bigint" => NativeType::BigInt,
                "text" => NativeType::Text,
                "blob" => NativeType::Blob,
                other => panic!("the model has no type {other}"),
            };
            Column {
                name: words[0],
                kind,
                is_static: words.get(2) == Some(&"static"),
            }
        };

        let mut columns = Vec::from_iter(columns.split(',').map(column));
        columns.sort_by_key(|column| {
            key.iter()
                .position(|name| *name == column.name)
                .unwrap_or(usize::MAX)
        });
        Self {
            name,
            columns,
            partition_len,
            key_len: key.len(),
        }
    }

    fn spec(&self, operand: Operand, arity: Arity) -> ColumnSpec<'static> {
        let (name, kind) = match operand {
            Operand::Column(at) => (self.columns[at].name, self.columns[at].kind.clone()),
            Operand::Token => ("token", NativeType::BigInt),
            Operand::Limit => ("[limit]", NativeType::Int),
        };
        let kind = if arity == Arity::List {
            ColumnType::Collection {
                frozen: false,
                typ: CollectionType::List(Box::new(ColumnType::Native(kind))),
            }
        } else {
            ColumnType::Native(kind)
        };
        ColumnSpec::borrowed(name, kind, TableSpec::borrowed("simulated", self.name))
    }
}

pub(super) struct Prepared {
    pub(super) name: String,
    pub(super) statement: Statement,
    columns: Columns,
}

pub(super) struct Schema {
    pub(super) tables: Vec<Table>,
    /// The store's statements, by their numbers.
    pub(super) prepared: Vec<Prepared>,
}

pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let tables = Vec::from_iter(simulated::TABLES.iter().map(Table::parse));

    let prepare = |(name, text)| {
        let statement = Statement::parse(text, &tables);
        let table = &tables[statement.table];
        let columns = Columns {
            values: statement
                .markers
                .iter()
                .map(|(operand, arity)| table.spec(*operand, *arity))
                .collect(),
            results: statement
                .results
                .iter()
                .map(|operand| table.spec(*operand, Arity::One))
                .collect(),
        };
        Prepared {
            name,
            statement,
            columns,
        }
    };
    let prepared = simulated::statements().map(prepare).collect();
    Schema { tables, prepared }
});

/// The types of the bind markers and of the result columns of the store's prepared statement with this number.
pub fn columns(statement: usize) -> &'static Columns {
    &SCHEMA.prepared[statement].columns
}

/// The token (the hash of the partition key) of the single partition that the store's prepared statement with this
/// number reads, given its encoded `values`.
pub fn token(statement: usize, values: Bytes) -> i64 {
    let values = decode(&columns(statement).values, values);
    token_of(&Bound(&SCHEMA.prepared[statement].statement, &values).partition_keys()[0])
}

/// The token of a partition key. Any uniform hash will do, as long as no key has the lowest token.
pub(super) fn token_of(key: &[Value]) -> i64 {
    let hash = key.iter().fold(0, |hash, value| match value {
        Value::Bytes(bytes) => xxhash_rust::xxh3::xxh3_64_with_seed(bytes, hash),
        other => xxhash_rust::xxh3::xxh3_64_with_seed(&other.int().unwrap_or(0).to_be_bytes(), hash),
    });
    (hash as i64).max(i64::MIN + 1)
}

/// The encoded size in bytes of an integer or boolean of this type, or `None` for any other type.
fn width(kind: &ColumnType<'_>) -> Option<usize> {
    match kind {
        ColumnType::Native(NativeType::Boolean | NativeType::TinyInt) => Some(1),
        ColumnType::Native(NativeType::Int) => Some(4),
        ColumnType::Native(NativeType::BigInt) => Some(8),
        _ => None,
    }
}

/// Decodes a row. Each value is a 32-bit length, negative for null, and that many bytes. A list holds a count and its items.
pub(super) fn decode(columns: &[ColumnSpec<'_>], mut bytes: Bytes) -> Vec<Value> {
    fn value(kind: &ColumnType<'_>, bytes: &mut Bytes) -> Value {
        let Ok(length) = usize::try_from(bytes.get_i32()) else {
            return Value::Null;
        };
        let mut cell = bytes.split_to(length);
        match (kind, width(kind)) {
            (_, Some(width)) => Value::Int(cell.get_int(width)),
            (
                ColumnType::Collection {
                    typ: CollectionType::List(item),
                    ..
                },
                _,
            ) => Value::List((0..cell.get_i32()).map(|_| value(item, &mut cell)).collect()),
            _ => Value::Bytes(cell),
        }
    }

    columns
        .iter()
        .map(|column| value(column.typ(), &mut bytes))
        .collect()
}

/// The inverse of [`decode`]. No column holds a list.
pub(super) fn encode(columns: &[ColumnSpec<'_>], row: &[Value]) -> Vec<u8> {
    let mut out = Vec::new();
    for (column, value) in columns.iter().zip(row) {
        match (value, width(column.typ())) {
            (Value::Int(number), Some(width)) => {
                out.put_i32(width as i32);
                out.put_int(*number, width);
            }
            (Value::Bytes(bytes), _) => {
                out.put_i32(bytes.len() as i32);
                out.put_slice(bytes);
            }
            _ => out.put_i32(-1),
        }
    }
    out
}
