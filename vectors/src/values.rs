//! The notation for values in the data files: JSON to CBOR items, byte expressions, and patterns that items are matched
//! against. vectors/README.md describes it.

use crate::cbor::Item;
use crate::hex;
use crate::run::{RunState, blake3};
use serde_json::Value as Json;
use std::collections::HashMap;

/// An error in a data file, as opposed to a fault of the relay.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Bad(pub String);

/// Why an item does not match a pattern.
pub type Mismatch = String;

pub(crate) fn bad<T>(what: impl Into<String>) -> Result<T, Bad> {
    Err(Bad(what.into()))
}

/// The actor and group names that refer to the same key or group in every script. All other names are local to their
/// script.
const SHARED: &[&str] = &[
    "founder", "founder2", "recovery", "quorum1", "quorum2", "quorum3", "root", "root2",
];

/// Resolves the names that one script uses: those of its actors (simulated devices), its groups and its saved values.
pub struct Scope<'r> {
    /// The state that all scripts share.
    pub run: &'r RunState,
    /// The prefix of the script's actor and group names, such as `array/send.duplicate`. It keeps two scripts from
    /// having an actor or a group in common, except for the actors and groups in [`SHARED`].
    name: String,
    outsiders: Vec<String>,
    /// The values that steps have saved, which a script refers to as `$name`.
    pub saved: HashMap<String, Item>,
}

impl<'r> Scope<'r> {
    /// Creates the scope of the named script. `outsiders` are its actors in the second workspace.
    pub fn new(run: &'r RunState, name: impl Into<String>, outsiders: &[String]) -> Self {
        Self {
            run,
            name: name.into(),
            outsiders: outsiders.to_vec(),
            saved: HashMap::new(),
        }
    }

    fn full_name(&self, name: &str) -> String {
        if SHARED.contains(&name) {
            name.to_owned()
        } else {
            format!("{}/{name}", self.name)
        }
    }

    /// An actor's public key.
    pub fn key(&self, actor: &str) -> [u8; 32] {
        self.run.key(&self.full_name(actor))
    }

    /// Whether an actor is outside the workspace that all scripts share, and belongs to the run's second one instead.
    pub fn is_outsider(&self, actor: &str) -> bool {
        self.outsiders.iter().any(|outsider| outsider == actor)
    }

    /// The hash of an actor's key and its workspace's salt, by which the access set lists the actor.
    pub fn entry(&self, actor: &str) -> Result<[u8; 32], Bad> {
        let workspace = if self.is_outsider(actor) {
            self.run.workspaces.get(1)
        } else {
            self.run.workspaces.first()
        };
        match workspace {
            Some(workspace) => Ok(blake3(&[&self.key(actor), &workspace.salt])),
            None => bad(format!("{actor} has no workspace")),
        }
    }

    /// Evaluates a JSON value to a CBOR item.
    pub fn item(&self, json: &Json) -> Result<Item, Bad> {
        Ok(match json {
            Json::Null => Item::Null,
            Json::Bool(value) => Item::Bool(*value),
            Json::Number(number) => match number.as_u64() {
                Some(value) => Item::Uint(value),
                None => return bad(format!("{number} is no unsigned integer")),
            },
            Json::String(text) => match text.strip_prefix('$').filter(|name| is_name(name)) {
                Some(name) => self.saved(name)?.clone(),
                None => Item::Bytes(self.bytes(text)?),
            },
            Json::Array(items) => Item::Array(
                items
                    .iter()
                    .map(|item| self.item(item))
                    .collect::<Result<_, _>>()?,
            ),
            Json::Object(object) => {
                // The keys are sorted, whatever their order in the data file.
                let arguments: Vec<(&str, &Json)> =
                    object.iter().map(|(key, value)| (key.as_str(), value)).collect();
                match arguments[..] {
                    [("text", Json::String(text))] => Item::Text(text.clone()),
                    [("u64", Json::String(digits))] => match digits.parse() {
                        Ok(value) => Item::Uint(value),
                        Err(_) => return bad(format!("{digits} is no unsigned integer")),
                    },
                    [("raw", Json::String(text))] => Item::Raw(self.bytes(text)?),
                    [("doc", document)] => Item::Bytes(self.item(document)?.encode()),
                    [("now", ahead)] => match ahead.as_i64() {
                        Some(ms) => Item::Uint(self.run.now_ms().saturating_add_signed(ms)),
                        None => return bad("now takes milliseconds"),
                    },
                    [("now_s", ahead)] => match ahead.as_i64() {
                        Some(s) => Item::Uint((self.run.now_ms() / 1000).saturating_add_signed(s)),
                        None => return bad("now_s takes seconds"),
                    },
                    [("sum", Json::Array(terms))] => {
                        let mut sum = 0u64;
                        for term in terms {
                            sum = sum.saturating_add(uint(&self.item(term)?)?);
                        }
                        Item::Uint(sum)
                    }
                    [("count", count), ("of", of)] => {
                        Item::Array(self.counted(uint(&self.item(count)?)?, of)?)
                    }
                    [("sorted", list)] => match self.item(list)? {
                        Item::Array(mut items) => {
                            items.sort_by_key(Item::encode);
                            items.dedup();
                            Item::Array(items)
                        }
                        _ => return bad("sorted takes a list"),
                    },
                    [("map", Json::Object(pairs))] => {
                        let mut map = Vec::new();
                        for (key, value) in pairs {
                            let key = key.parse().map_err(|_| Bad(format!("{key} is no integer key")))?;
                            map.push((key, self.item(value)?));
                        }
                        map.sort_by_key(|(key, _)| *key);
                        Item::Map(map)
                    }
                    _ => return bad(format!("no value: {json}")),
                }
            }
        })
    }

    /// Evaluates the expression `of` repeatedly, `count` times. In the expression, `$i` stands for the number of the
    /// repetition, from 0.
    fn counted(&self, count: u64, of: &Json) -> Result<Vec<Item>, Bad> {
        let mut scope = Scope {
            run: self.run,
            name: self.name.clone(),
            outsiders: self.outsiders.clone(),
            saved: self.saved.clone(),
        };

        let mut items = Vec::new();
        for i in 0..count {
            scope.saved.insert("i".into(), Item::Uint(i));
            items.push(scope.item(of)?);
        }
        Ok(items)
    }

    fn saved(&self, name: &str) -> Result<&Item, Bad> {
        self.saved
            .get(name)
            .ok_or_else(|| Bad(format!("${name} was never saved")))
    }

    /// Evaluates a byte expression.
    pub fn bytes(&self, expression: &str) -> Result<Vec<u8>, Bad> {
        let mut parser = Parser {
            scope: self,
            rest: expression,
        };
        let bytes = parser.terms()?;
        match parser.rest {
            "" => Ok(bytes),
            rest => bad(format!("{rest:?} is left over in {expression:?}")),
        }
    }

    /// Matches an item against a pattern, and stores the values that the pattern marks with `save`.
    ///
    /// # Errors
    /// [`Bad`] if the pattern is invalid. The inner error describes a mismatch.
    pub fn matches(&mut self, pattern: &Json, got: &Item) -> Result<Result<(), Mismatch>, Bad> {
        if let Json::Object(object) = pattern {
            let arguments: Vec<(&str, &Json)> =
                object.iter().map(|(key, value)| (key.as_str(), value)).collect();
            // These patterns rely on sorted keys, which the loader of the scripts ensures.
            match arguments[..] {
                [("any", _)] => return Ok(Ok(())),
                [("save", Json::String(name))] => {
                    self.saved.insert(name.clone(), got.clone());
                    return Ok(Ok(()));
                }
                // `if` is a pattern that the item must fit, and not a condition for saving it.
                [("if", of), ("save", Json::String(name))] => {
                    self.saved.insert(name.clone(), got.clone());
                    return self.matches(of, got);
                }
                [("bytes", Json::Number(length))] => {
                    let fits =
                        matches!(got, Item::Bytes(bytes) if Some(bytes.len() as u64) == length.as_u64());
                    return Ok(verdict(fits, || format!("{length} bytes"), got));
                }
                [("least", least)] => return self.between(Some(least), None, got),
                [("most", most)] => return self.between(None, Some(most), got),
                [("least", least), ("most", most)] => return self.between(Some(least), Some(most), got),
                [("contains", wanted)] => {
                    let found = self.found(wanted, got)?;
                    return Ok(verdict(found, || format!("a list with {wanted}"), got));
                }
                [("lacks", unwanted)] => {
                    let found = self.found(unwanted, got)?;
                    return Ok(verdict(!found, || format!("a list without {unwanted}"), got));
                }
                _ => {}
            }
        }

        if let (Json::Array(patterns), Item::Array(items)) = (pattern, got) {
            if patterns.len() != items.len() {
                return Ok(Err(format!(
                    "{} items, not {}: {got}",
                    items.len(),
                    patterns.len()
                )));
            }
            for (pattern, item) in patterns.iter().zip(items) {
                if let Err(mismatch) = self.matches(pattern, item)? {
                    return Ok(Err(mismatch));
                }
            }
            return Ok(Ok(()));
        }

        let wanted = self.item(pattern)?;
        Ok(verdict(wanted == *got, || wanted.to_string(), got))
    }

    /// Whether `got` is an array with an item that matches `wanted`.
    fn found(&mut self, wanted: &Json, got: &Item) -> Result<bool, Bad> {
        let Item::Array(items) = got else {
            return Ok(false);
        };
        for item in items {
            if self.matches(wanted, item)?.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn between(
        &self,
        least: Option<&Json>,
        most: Option<&Json>,
        got: &Item,
    ) -> Result<Result<(), Mismatch>, Bad> {
        let bound = |json: Option<&Json>| json.map(|json| uint(&self.item(json)?)).transpose();
        let least = bound(least)?;
        let most = bound(most)?;

        let fits = matches!(got, Item::Uint(value)
            if least.is_none_or(|least| *value >= least) && most.is_none_or(|most| *value <= most));
        let wanted = || match (least, most) {
            (Some(least), Some(most)) => format!("{least} to {most}"),
            (Some(least), None) => format!("{least} or more"),
            (_, most) => format!("{} or less", most.unwrap_or(u64::MAX)),
        };
        Ok(verdict(fits, wanted, got))
    }
}

fn verdict(fits: bool, wanted: impl FnOnce() -> String, got: &Item) -> Result<(), Mismatch> {
    if fits {
        Ok(())
    } else {
        Err(format!("{got}, not {}", wanted()))
    }
}

/// The value of an integer item.
pub(crate) fn uint(item: &Item) -> Result<u64, Bad> {
    match item {
        Item::Uint(value) => Ok(*value),
        other => bad(format!("{other} is no number")),
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Reads terms separated by blanks: hex digits, `hex*count`, `'text'`, `$saved`, `function(arguments)`.
struct Parser<'a, 'r> {
    scope: &'a Scope<'r>,
    rest: &'a str,
}

impl Parser<'_, '_> {
    fn terms(&mut self) -> Result<Vec<u8>, Bad> {
        let mut out = Vec::new();
        loop {
            self.rest = self.rest.trim_start();
            if self.rest.is_empty() || self.rest.starts_with([',', ')']) {
                return Ok(out);
            }
            out.extend(self.term()?);
        }
    }

    /// Skips blanks, and then `symbol` if it comes next. Returns whether it did.
    fn eat(&mut self, symbol: char) -> bool {
        self.rest = self.rest.trim_start();
        match self.rest.strip_prefix(symbol) {
            Some(rest) => {
                self.rest = rest;
                true
            }
            None => false,
        }
    }

    fn word(&mut self) -> &str {
        let end = self.rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (word, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        word
    }

    fn term(&mut self) -> Result<Vec<u8>, Bad> {
        if self.eat('\'') {
            let Some((text, rest)) = self.rest.split_once('\'') else {
                return bad("a quote is not closed");
            };
            self.rest = rest;
            return Ok(text.as_bytes().to_vec());
        }

        if self.eat('$') {
            let name = self.word().to_owned();
            return as_bytes(self.scope.saved(&name)?);
        }

        let word = self.word().to_owned();
        if self.eat('(') {
            let bytes = self.call(&word)?;
            if !self.eat(')') {
                return bad(format!("{word}( is not closed"));
            }
            return Ok(bytes);
        }

        let Some(bytes) = hex::decode(&word).filter(|bytes| !bytes.is_empty()) else {
            return bad(format!(
                "neither hex nor a function: {word:?} before {:?}",
                self.rest
            ));
        };
        if self.eat('*') {
            let count: usize = self.word().parse().map_err(|_| Bad("* takes a count".into()))?;
            return Ok(bytes.repeat(count));
        }
        Ok(bytes)
    }

    fn name(&mut self) -> Result<String, Bad> {
        self.rest = self.rest.trim_start();
        match self.word() {
            "" => bad("a name is missing"),
            name => Ok(name.to_owned()),
        }
    }

    fn number(&mut self) -> Result<u64, Bad> {
        if self.eat('$') {
            let name = self.word().to_owned();
            return uint(self.scope.saved(&name)?);
        }
        let digits = self.name()?;
        digits.parse().map_err(|_| Bad(format!("{digits} is no number")))
    }

    fn comma(&mut self) -> Result<(), Bad> {
        if !self.eat(',') {
            return bad(format!("a comma is missing before {:?}", self.rest));
        }
        Ok(())
    }

    /// Reads the arguments of a function, up to its closing parenthesis, and evaluates it.
    fn call(&mut self, function: &str) -> Result<Vec<u8>, Bad> {
        Ok(match function {
            "key" => {
                let actor = self.name()?;
                self.scope.key(&actor).to_vec()
            }
            "entry" => {
                let actor = self.name()?;
                self.scope.entry(&actor)?.to_vec()
            }
            "group" | "id" | "id32" => {
                let name = self.name()?;
                let mut full = self.scope.full_name(&name).into_bytes();
                if self.eat(',') {
                    full.extend(self.number()?.to_be_bytes());
                }
                let mut bytes = self.scope.run.derive(function, &full).to_vec();
                bytes.truncate(if function == "id" { 16 } else { 32 });
                bytes
            }
            "u64" => self.number()?.to_be_bytes().to_vec(),
            "u16" => (self.number()? as u16).to_be_bytes().to_vec(),
            "flip" => {
                let mut bytes = self.terms()?;
                if let Some(last) = bytes.last_mut() {
                    *last ^= 1;
                }
                bytes
            }
            "hash" => {
                let mut bytes = self.terms()?;
                while self.eat(',') {
                    bytes.extend(self.terms()?);
                }
                blake3(&[&bytes]).to_vec()
            }
            "sign" => {
                let actor = self.name()?;
                self.comma()?;
                let message = self.terms()?;
                let key = self.scope.key(&actor);
                // Signing fails only for a key that the run has not derived, and this one was just derived.
                self.scope.run.sign(&key, &message).unwrap_or_default()
            }
            "code_hash" => {
                let code = self.terms()?;
                self.comma()?;
                let token = self.terms()?;
                code_hash(&code, &token)?
            }
            _ => return bad(format!("no function {function}")),
        })
    }
}

/// Converts an item to bytes within an expression. A number becomes 8 bytes, big-endian.
fn as_bytes(item: &Item) -> Result<Vec<u8>, Bad> {
    match item {
        Item::Bytes(bytes) => Ok(bytes.clone()),
        Item::Uint(value) => Ok(value.to_be_bytes().to_vec()),
        Item::Text(text) => Ok(text.clone().into_bytes()),
        other => bad(format!("{other} is no byte string")),
    }
}

/// The Argon2id hash of an invite code's twelve symbols, without its dashes, salted with the invite's token.
pub fn code_hash(code: &[u8], token: &[u8]) -> Result<Vec<u8>, Bad> {
    let symbols: Vec<u8> = code.iter().copied().filter(|symbol| *symbol != b'-').collect();
    let mut hash = vec![0; 32];
    let parameters = argon2::Params::new(19_456, 2, 1, Some(32)).map_err(|error| Bad(error.to_string()))?;
    argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, parameters)
        .hash_password_into(&symbols, token, &mut hash)
        .map_err(|error| Bad(format!("code_hash: {error}")))?;
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::assert_matches;

    #[test]
    fn expressions_values_and_patterns() {
        let run = RunState::new([7; 16]);
        let mut scope = Scope::new(&run, "array/x", &[]);
        let hex_of = |scope: &Scope<'_>, text: &str| hex::encode(&scope.bytes(text).unwrap());
        assert_eq!(
            hex_of(&scope, "8207 ab*3 'hi' u64(300)"),
            "8207ababab6869000000000000012c"
        );
        assert_eq!(hex_of(&scope, ""), "");
        assert_eq!(hex_of(&scope, "flip(00)"), "01");
        assert_eq!(scope.bytes("group(a)").unwrap().len(), 32);
        assert_eq!(scope.bytes("id(a)").unwrap().len(), 16);
        assert_ne!(
            scope.bytes("group(a)").unwrap(),
            scope.bytes("group(a, 0)").unwrap()
        );
        assert_eq!(scope.bytes("sign(al, 'm')").unwrap().len(), 64);
        assert_eq!(hex_of(&scope, "hash('a', 'bc')"), hex_of(&scope, "hash('abc')"));
        for wrong in ["8", "nope(1)", "'open", "key(", "$unsaved", "ab*x", "8207)"] {
            assert!(scope.bytes(wrong).is_err(), "{wrong}");
        }
        let list = scope.item(&json!({"count": 3, "of": "u64($i)"})).unwrap();
        assert_matches!(&list, Item::Array(items) if items.len() == 3);
        assert_eq!(
            scope.item(&json!({"u64": "18446744073709551615"})).unwrap(),
            Item::Uint(u64::MAX)
        );
        assert!(scope.item(&json!(-1)).is_err() && scope.item(&json!({"huh": 1})).is_err());

        let mut fits = |pattern: Json, item: Item| scope.matches(&pattern, &item).unwrap().is_ok();
        assert!(fits(json!({"save": "seq"}), Item::Uint(4)));
        assert!(fits(json!({"sum": ["$seq", 1]}), Item::Uint(5)));
        assert!(fits(json!({"least": 3, "most": 5}), Item::Uint(4)));
        assert!(!fits(json!({"least": "$seq"}), Item::Uint(3)));
        assert!(fits(
            json!({"contains": 2}),
            Item::Array(vec![Item::Uint(1), Item::Uint(2)])
        ));
        assert!(!fits(
            json!({"lacks": 2}),
            Item::Array(vec![Item::Uint(1), Item::Uint(2)])
        ));
        assert!(fits(
            json!([1, {"any": null}]),
            Item::Array(vec![Item::Uint(1), Item::Null])
        ));
        assert!(!fits(json!([1]), Item::Array(vec![Item::Uint(1), Item::Null])));
        assert!(fits(json!({"bytes": 2}), Item::Bytes(vec![1, 2])));
    }

    /// A known code has the expected hash, and a wrong code a different one.
    #[test]
    fn code_hashes() {
        let token = [0; 16];
        let hash = code_hash(b"0000-0000-0000", &token).unwrap();
        assert!(hex::encode(&hash).starts_with("794c4b55d301afdc"));
        assert_ne!(code_hash(b"0000-0000-0001", &token).unwrap(), hash);
    }
}
