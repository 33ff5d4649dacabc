//! Parses the subset of CQL that the store uses. Anything else panics, so that it cannot be ignored by accident.

use super::Bound;
use super::schema::{SCHEMA, Table, Value};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Verb {
    #[default]
    Select,
    Insert,
    Update,
    Delete,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operand {
    /// A column, by its index in [`Table::columns`].
    Column(usize),
    /// The token of the partition key.
    Token,
    Limit,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    Equal,
    In,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

impl Operator {
    /// Whether `left` stands in this relation to `right`. Null equals null, and has no order.
    pub(super) fn holds(self, left: &Value, right: &Value) -> bool {
        match (self, right) {
            (Self::Equal, _) => left == right,
            (Self::In, Value::List(items)) => items.contains(left),
            _ if *left == Value::Null => false,
            (Self::In, _) => false,
            (Self::Less, _) => left < right,
            (Self::AtMost, _) => left <= right,
            (Self::Greater, _) => left > right,
            (Self::AtLeast, _) => left >= right,
        }
    }
}

pub(super) enum Term {
    Marker(usize),
    Literal(Value),
}

/// One `operand operator term` clause: a restriction in `WHERE`, a condition in `IF`, or an assignment in `SET` or
/// `INSERT`.
pub(super) struct Relation {
    pub(super) operand: Operand,
    pub(super) operator: Operator,
    pub(super) term: Term,
}

/// How many values a bind marker stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arity {
    One,
    /// The right side of `IN`.
    List,
}

#[derive(Default)]
pub(super) struct Statement {
    pub(super) verb: Verb,
    pub(super) table: usize,
    /// What each bind marker stands for, and whether it is a list.
    pub(super) markers: Vec<(Operand, Arity)>,
    pub(super) results: Vec<Operand>,
    pub(super) assignments: Vec<Relation>,
    /// The clauses of `WHERE`, or for an `INSERT` the values of the primary key's columns.
    pub(super) filters: Vec<Relation>,
    pub(super) conditions: Vec<Relation>,
    pub(super) if_not_exists: bool,
    pub(super) is_distinct: bool,
    pub(super) is_descending: bool,
    limit: Option<Term>,
    partition_limit: Option<Term>,
}

impl Statement {
    pub(super) fn parse(text: &str, tables: &[Table]) -> Self {
        let spaced = text.replace('(', " ( ").replace(')', " ) ").replace(',', " , ");
        let words = Vec::from_iter(spaced.split_whitespace());
        let name = words.iter().find_map(|word| word.strip_prefix("$."));
        let table = tables
            .iter()
            .position(|table| Some(table.name) == name)
            .expect("a known table");

        let mut parser = Parser {
            words: &words,
            table: &tables[table],
            statement: Self {
                table,
                ..Self::default()
            },
        };
        parser.parse();
        assert!(parser.words.is_empty(), "the model does not understand {text}");
        parser.statement
    }

    pub(super) fn is_conditional(&self) -> bool {
        self.if_not_exists || !self.conditions.is_empty()
    }
}

struct Parser<'a> {
    words: &'a [&'a str],
    table: &'a Table,
    statement: Statement,
}

impl<'a> Parser<'a> {
    fn word(&mut self) -> &'a str {
        self.words.split_off_first().expect("a complete statement")
    }

    /// Skips the words of `phrase` if they come next, and returns whether they did.
    fn accept(&mut self, phrase: &str) -> bool {
        let phrase = Vec::from_iter(phrase.split(' '));
        let is_next = self.words.starts_with(&phrase);
        if is_next {
            self.words = &self.words[phrase.len()..];
        }
        is_next
    }

    fn require(&mut self, phrase: &str) {
        assert!(self.accept(phrase), "expected {phrase} before {:?}", self.words);
    }

    fn list<T>(&mut self, separator: &str, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let mut items = vec![item(self)];
        while self.accept(separator) {
            items.push(item(self));
        }
        items
    }

    fn operand(&mut self) -> Operand {
        if self.accept("token (") {
            self.list(",", Self::operand);
            self.require(")");
            return Operand::Token;
        }
        let name = self.word();
        let at = self.table.columns.iter().position(|column| column.name == name);
        Operand::Column(at.unwrap_or_else(|| panic!("no column {name}")))
    }

    fn term(&mut self, operand: Operand, arity: Arity) -> Term {
        Term::Literal(match self.word() {
            "?" => {
                self.statement.markers.push((operand, arity));
                return Term::Marker(self.statement.markers.len() - 1);
            }
            "null" => Value::Null,
            "false" => Value::Int(0),
            "true" => Value::Int(1),
            number => Value::Int(number.parse().expect("a number")),
        })
    }

    /// Parses a term that is not a list.
    fn scalar_term(&mut self, operand: Operand) -> Term {
        self.term(operand, Arity::One)
    }

    fn relation(&mut self) -> Relation {
        let operand = self.operand();
        let operator = match self.word() {
            "=" => Operator::Equal,
            "IN" => Operator::In,
            "<" => Operator::Less,
            "<=" => Operator::AtMost,
            ">" => Operator::Greater,
            ">=" => Operator::AtLeast,
            other => panic!("no operator {other}"),
        };
        let arity = if operator == Operator::In {
            Arity::List
        } else {
            Arity::One
        };
        let term = self.term(operand, arity);
        Relation {
            operand,
            operator,
            term,
        }
    }

    fn parse(&mut self) {
        // In the store's statements, `$` is a placeholder for the name of the keyspace.
        let table = format!("$.{}", self.table.name);
        if self.accept("SELECT") {
            self.statement.is_distinct = self.accept("DISTINCT");
            self.statement.results = self.list(",", Self::operand);
            self.require(&format!("FROM {table}"));
        } else if self.accept(&format!("UPDATE {table} SET")) {
            self.statement.verb = Verb::Update;
            self.statement.assignments = self.list(",", Self::relation);
        } else if self.accept(&format!("DELETE FROM {table}")) {
            self.statement.verb = Verb::Delete;
        } else {
            self.require(&format!("INSERT INTO {table} ("));
            self.parse_insert();
            return;
        }

        self.require("WHERE");
        self.statement.filters = self.list("AND", Self::relation);
        if self.accept("IF") {
            self.statement.conditions = self.list("AND", Self::relation);
        }
        if self.accept("ORDER BY") {
            // CQL orders rows only by their clustering key, so only the direction matters.
            self.operand();
            self.statement.is_descending = self.accept("DESC");
        }
        if self.accept("PER PARTITION LIMIT") {
            self.statement.partition_limit = Some(self.scalar_term(Operand::Limit));
        }
        if self.accept("LIMIT") {
            self.statement.limit = Some(self.scalar_term(Operand::Limit));
        }
        self.accept("ALLOW FILTERING");
    }

    fn parse_insert(&mut self) {
        self.statement.verb = Verb::Insert;
        let operands = self.list(",", Self::operand);
        self.require(") VALUES (");

        for operand in operands {
            let term = self.scalar_term(operand);
            let relations = match operand {
                Operand::Column(at) if at < self.table.key_len => &mut self.statement.filters,
                _ => &mut self.statement.assignments,
            };
            relations.push(Relation {
                operand,
                operator: Operator::Equal,
                term,
            });
            self.accept(",");
        }

        self.require(")");
        self.statement.if_not_exists = self.accept("IF NOT EXISTS");
    }
}

/// A restriction of one clustering column: the column's index in the clustering key, the operator, and the value to
/// compare with.
pub(super) type Restriction = (usize, Operator, Value);

impl<'a> Bound<'a> {
    pub(super) fn table(self) -> &'static Table {
        &SCHEMA.tables[self.0.table]
    }

    pub(super) fn value(self, term: &'a Term) -> &'a Value {
        match term {
            Term::Marker(at) => &self.1[*at],
            Term::Literal(value) => value,
        }
    }

    /// Fails for the values that a real database rejects: a null key, an empty partition key, or a limit that is not
    /// positive.
    pub(super) fn validate(self) -> Result<(), &'static str> {
        if self
            .0
            .filters
            .iter()
            .any(|filter| *self.value(&filter.term) == Value::Null)
        {
            return Err("a key is null");
        }
        if self
            .partition_keys()
            .iter()
            .any(|key| matches!(&key[..], [Value::Bytes(it)] if it.is_empty()))
        {
            return Err("a partition key is empty");
        }
        if self.limit() == 0 {
            return Err("a limit must be positive");
        }
        Ok(())
    }

    fn count(self, term: Option<&'a Term>) -> usize {
        let count = term.and_then(|term| self.value(term).int());
        count.map_or(usize::MAX, |count| count.max(0) as usize)
    }

    pub(super) fn limit(self) -> usize {
        self.count(self.0.limit.as_ref())
    }

    pub(super) fn partition_limit(self) -> usize {
        self.count(self.0.partition_limit.as_ref()).min(self.limit())
    }

    /// The keys of the partitions that the statement names. There are none if it scans the table.
    pub(super) fn partition_keys(self) -> Vec<Vec<Value>> {
        (0..self.table().partition_len).fold(vec![Vec::new()], |keys, at| {
            let filter = self
                .0
                .filters
                .iter()
                .find(|filter| filter.operand == Operand::Column(at));
            let values = match filter.map(|filter| self.value(&filter.term)) {
                Some(Value::List(values)) => &values[..],
                Some(value) => std::slice::from_ref(value),
                None => &[],
            };
            let longer = |key: Vec<Value>| {
                values
                    .iter()
                    .map(move |it| [&key[..], std::slice::from_ref(it)].concat())
            };
            keys.into_iter().flat_map(longer).collect()
        })
    }

    pub(super) fn admits_token(self, token: i64) -> bool {
        let mut filters = self
            .0
            .filters
            .iter()
            .filter(|filter| filter.operand == Operand::Token);
        filters.all(|filter| {
            filter
                .operator
                .holds(&Value::Int(token), self.value(&filter.term))
        })
    }

    /// The statement's restrictions of clustering columns, in the order of those columns.
    pub(super) fn restrictions(self) -> Vec<Restriction> {
        let restriction = |filter: &'a Relation| match filter.operand {
            Operand::Column(at) => Some((
                at.checked_sub(self.table().partition_len)?,
                filter.operator,
                self.value(&filter.term).clone(),
            )),
            Operand::Token | Operand::Limit => None,
        };
        let mut restrictions = Vec::from_iter(self.0.filters.iter().filter_map(restriction));
        restrictions.sort_by_key(|(column, ..)| *column);
        restrictions
    }
}
