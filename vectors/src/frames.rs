//! Encodes Weald frames, and matches received ones against a script's patterns. `weald/schema.json` gives each frame's
//! name and layout in the two wire forms, arrays and integer-keyed maps. A script names only the fields that it cares
//! about: on sending, the others get their defaults and hashes and signatures are computed; on matching, they may have
//! any value. [`Refusal`] parses ERROR frames.

mod refusal;

pub use refusal::Refusal;

use crate::cbor::Item;
use crate::run::blake3;
use crate::values::{Bad, Mismatch, Scope, bad, uint};
use serde_json::{Map, Value as Json};
use std::collections::{BTreeMap, HashMap};
use std::sync::OnceLock;

// The tag of a PUSH frame in each wire form.
const ARRAY_PUSH_TAG: u64 = 10;
const MAP_PUSH_TAG: u64 = 5;

/// The two wire forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Form {
    /// Arrays, which deployed clients use.
    Array,
    /// Integer-keyed maps.
    Map,
}

impl Form {
    /// Both forms.
    pub const ALL: [Form; 2] = [Form::Array, Form::Map];

    /// The form's name in the data files.
    pub const fn name(self) -> &'static str {
        match self {
            Form::Array => "array",
            Form::Map => "map",
        }
    }
}

/// Fields of a frame by name.
pub type Fields = BTreeMap<String, Item>;

/// A frame's layout: its CBOR structure, with constants and named fields as leaves.
#[derive(Clone, Debug)]
enum Shape {
    Uint(u64),
    Field(String),
    /// A field that is text on the wire and bytes in scripts.
    Text(String),
    /// A byte string that holds a nested CBOR document.
    Doc(Box<Shape>),
    Array(Vec<Shape>),
    Map(Vec<MapEntry>),
    Empty,
}

/// One key of a [`Shape::Map`], with the shape of its value.
#[derive(Clone, Debug)]
struct MapEntry {
    key: u64,
    optional: bool,
    shape: Shape,
}

/// What the schema says about one type of frame.
#[derive(Debug)]
struct Kind {
    from_relay: bool,
    array: Option<Shape>,
    map: Option<Shape>,
    /// Whether the frame is always encoded as a CBOR array, even on a connection that encodes its other frames as maps.
    array_only: bool,
    default: Map<String, Json>,
    content_hash: Vec<String>,
    sign: Option<Sign>,
}

/// How to compute a frame's signature if the script gives none.
#[derive(Debug)]
struct Sign {
    field: String,
    key: Option<String>,
    over: Shape,
    /// Whether the signature covers the field's raw bytes rather than their CBOR encoding.
    raw: bool,
}

/// The layouts of all frames.
#[derive(Debug)]
pub struct Schema {
    kinds: HashMap<String, Kind>,
    /// The frame names, sorted, for identifying a received message.
    names: Vec<String>,
}

impl Schema {
    /// The built-in schema.
    ///
    /// # Panics
    /// If the compiled-in `schema.json` is invalid.
    pub fn get() -> &'static Schema {
        static SCHEMA: OnceLock<Schema> = OnceLock::new();
        SCHEMA.get_or_init(|| Schema::parse(include_str!("../weald/schema.json")).expect("schema.json"))
    }

    fn parse(text: &str) -> Result<Self, Bad> {
        let mut json: Json = serde_json::from_str(text).map_err(|error| Bad(error.to_string()))?;
        // Sort the keys, so that fields are evaluated in the order of their names and not in the order in which the
        // file has them.
        json.sort_all_objects();
        let Some(frames) = json["frames"].as_object() else {
            return bad("no frames");
        };
        let mut kinds = HashMap::new();
        for (name, json) in frames {
            kinds.insert(
                name.clone(),
                kind(json).map_err(|Bad(what)| Bad(format!("{name}: {what}")))?,
            );
        }
        Ok(Self {
            kinds,
            names: frames.keys().cloned().collect(),
        })
    }

    /// Names of all frames.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str)
    }

    /// Whether this form has the frame at all: SUB_ACK and others are sent in one form only.
    pub fn is_sent(&self, name: &str, form: Form) -> Result<bool, Bad> {
        Ok(self.shape(name, form)?.is_some())
    }

    fn kind(&self, name: &str) -> Result<&Kind, Bad> {
        self.kinds
            .get(name)
            .ok_or_else(|| Bad(format!("no frame {name}")))
    }

    fn shape(&self, name: &str, form: Form) -> Result<Option<&Shape>, Bad> {
        let kind = self.kind(name)?;
        Ok(match form {
            Form::Map if !kind.array_only => kind.map.as_ref(),
            _ => kind.array.as_ref(),
        })
    }

    /// The fields of a frame to be sent: those given, the defaults, and what is computed from them.
    pub fn fields(&self, name: &str, given: &Map<String, Json>, scope: &Scope<'_>) -> Result<Fields, Bad> {
        let kind = self.kind(name)?;
        let mut fields = Fields::new();
        let signature = kind.sign.as_ref().map(|sign| sign.field.as_str());
        for (field, json) in kind.default.iter().chain(given) {
            // If the script says who is to sign (`signed_by`, `signatures_of`) instead of giving the signature's bytes,
            // the signature is computed last, from the other fields.
            let is_rule = json.get("signed_by").is_some() || json.get("signatures_of").is_some();
            if Some(field.as_str()) != signature || !is_rule {
                fields.insert(field.clone(), scope.item(json)?);
            }
        }

        if !kind.content_hash.is_empty() && !fields.contains_key("hash") {
            let mut preimage = Vec::new();
            for field in &kind.content_hash {
                preimage.extend(get(&fields, field)?.encode());
            }
            fields.insert("hash".into(), Item::Bytes(blake3(&[&preimage]).to_vec()));
        }

        if let Some(sign) = &kind.sign
            && !fields.contains_key(&sign.field)
        {
            let value = signature_of(sign, given.get(&sign.field), &fields, scope)?;
            fields.insert(sign.field.clone(), value);
        }
        Ok(fields)
    }

    /// The frame's bytes in this form.
    pub fn encode(&self, name: &str, fields: &Fields, form: Form) -> Result<Vec<u8>, Bad> {
        let shapes = self.kind(name)?;
        for field in fields.keys() {
            let known = [&shapes.array, &shapes.map]
                .into_iter()
                .flatten()
                .any(|shape| shape.names(field))
                || shapes.sign.as_ref().is_some_and(|sign| {
                    sign.key.as_ref() == Some(field) || sign.field == *field || sign.over.names(field)
                });
            if !known {
                return bad(format!("{name} has no field {field}"));
            }
        }

        match self.shape(name, form)? {
            Some(shape) => Ok(build(shape, fields)?.encode()),
            None => bad(format!("{name} has no {} form", form.name())),
        }
    }

    /// Matches a message against a frame. Fields without a pattern may have any value.
    ///
    /// # Errors
    /// [`Bad`] if the script is invalid. The inner error describes a mismatch.
    pub fn matches(
        &self,
        name: &str,
        patterns: &Map<String, Json>,
        form: Form,
        got: &Item,
        scope: &mut Scope<'_>,
    ) -> Result<Result<(), Mismatch>, Bad> {
        let Some(shape) = self.shape(name, form)? else {
            return bad(format!("{name} has no {} form", form.name()));
        };

        // Some fields, such as `build_digest`, exist in only one of the array and map forms. A pattern for such a field
        // is valid in both, and is ignored in the form that lacks the field.
        let kind = self.kind(name)?;
        for field in patterns.keys() {
            let known = [&kind.array, &kind.map]
                .into_iter()
                .flatten()
                .any(|shape| shape.names(field));
            if !known {
                return bad(format!("{name} has no field {field}"));
            }
        }
        fits(shape, patterns, got, scope)
    }

    /// Describes a message from the relay, for a failure report.
    pub fn describe(&self, form: Form, got: &Item, run: &crate::run::RunState) -> String {
        if let Some(error) = Refusal::of(got, form) {
            return error.to_string();
        }

        let is_match = |name: &&str| {
            let mut scope = Scope::new(run, "", &[]);
            self.kind(name).is_ok_and(|kind| kind.from_relay)
                && matches!(self.shape(name, form), Ok(Some(_)))
                && matches!(self.matches(name, &Map::new(), form, got, &mut scope), Ok(Ok(())))
        };
        // Several frame types may match, because a field accepts any value. Name the type whose layout fixes the most
        // structure.
        let weight = |name: &&str| match self.shape(name, form) {
            Ok(Some(shape)) => shape.specificity(),
            _ => 0,
        };
        match self.names().filter(is_match).max_by_key(weight) {
            Some(name) => format!("{name} {got}"),
            None => format!("{got}"),
        }
    }

    /// If `got` is a PUSH, returns its envelope's content address twice: the hash computed from its contents, and the
    /// hash that the envelope states.
    pub fn address(&self, form: Form, got: &Item) -> Option<(Vec<u8>, Vec<u8>)> {
        let document;
        let values: Vec<&Item> = match (form, got) {
            (Form::Array, Item::Array(frame)) => {
                let [Item::Uint(ARRAY_PUSH_TAG), Item::Array(body)] = &frame[..] else {
                    return None;
                };
                let [Item::Bytes(bytes)] = &body[..] else {
                    return None;
                };
                document = Item::decode(bytes).ok()?;
                let Item::Array(fields) = &document else {
                    return None;
                };
                fields.iter().collect()
            }
            (Form::Map, Item::Map(frame)) => {
                let [(0, Item::Uint(MAP_PUSH_TAG)), (1, Item::Map(fields))] = &frame[..] else {
                    return None;
                };
                fields.iter().map(|(_, value)| value).collect()
            }
            _ => return None,
        };

        let [v, enc, group, epoch, _seq, _ts, Item::Bytes(hash), ct] = values[..] else {
            return None;
        };
        let preimage: Vec<u8> = [v, enc, group, epoch, ct]
            .iter()
            .flat_map(|item| item.encode())
            .collect();
        Some((blake3(&[&preimage]).to_vec(), hash.clone()))
    }
}

fn get<'a>(fields: &'a Fields, name: &str) -> Result<&'a Item, Bad> {
    fields
        .get(name)
        .ok_or_else(|| Bad(format!("field {name} is missing")))
}

/// The value of a frame's signature field. `given` is what the script has for that field, and may name one signer or
/// several. By default the key in the frame's own key field signs.
fn signature_of(sign: &Sign, given: Option<&Json>, fields: &Fields, scope: &Scope<'_>) -> Result<Item, Bad> {
    let over = build(&sign.over, fields)?;
    let message = match (sign.raw, over) {
        (true, Item::Bytes(bytes)) => bytes,
        (_, item) => item.encode(),
    };
    let by = |key: &Item| {
        let Item::Bytes(public) = key else {
            return bad("a key is a byte string");
        };
        match scope.run.sign(public, &message) {
            Some(signature) => Ok(Item::Bytes(signature)),
            None => bad("nobody has the key to sign with; give the signature"),
        }
    };

    match given {
        None => match &sign.key {
            Some(key) => by(get(fields, key)?),
            None => bad(format!("{} is missing", sign.field)),
        },
        Some(json) => match (json.get("signed_by"), json.get("signatures_of")) {
            (Some(key), _) => by(&scope.item(key)?),
            (_, Some(Json::Array(keys))) => {
                let pair = |key: &Json| {
                    let key = scope.item(key)?;
                    let signature = by(&key)?;
                    Ok(Item::Array(vec![key, signature]))
                };
                Ok(Item::Array(keys.iter().map(pair).collect::<Result<_, _>>()?))
            }
            _ => scope.item(json),
        },
    }
}

/// Looks up a field's value. The special name `quorum_unsigned` gives the field `quorum` with an empty list of
/// signatures. An access set's own signature covers the quorum in that form.
fn stored_or_derived_field(fields: &Fields, name: &str) -> Result<Item, Bad> {
    if name != "quorum_unsigned" {
        return get(fields, name).cloned();
    }
    Ok(match get(fields, "quorum")? {
        Item::Array(parts) if parts.len() == 3 => {
            Item::Array(vec![parts[0].clone(), parts[1].clone(), Item::Array(Vec::new())])
        }
        other => other.clone(),
    })
}

/// Fills a shape with the values of its fields.
fn build(shape: &Shape, fields: &Fields) -> Result<Item, Bad> {
    Ok(match shape {
        Shape::Uint(value) => Item::Uint(*value),
        Shape::Empty => Item::Bytes(Vec::new()),
        Shape::Field(name) => stored_or_derived_field(fields, name)?,
        Shape::Text(name) => match get(fields, name)? {
            Item::Bytes(bytes) => Item::Text(String::from_utf8_lossy(bytes).into_owned()),
            item => item.clone(),
        },
        Shape::Doc(nested) => Item::Bytes(build(nested, fields)?.encode()),
        Shape::Array(shapes) => Item::Array(
            shapes
                .iter()
                .map(|shape| build(shape, fields))
                .collect::<Result<_, _>>()?,
        ),
        Shape::Map(pairs) => {
            let mut map = Vec::new();
            for MapEntry { key, optional, shape } in pairs {
                let absent = *optional && !fields.keys().any(|field| shape.names(field));
                if !absent {
                    map.push((*key, build(shape, fields)?));
                }
            }
            Item::Map(map)
        }
    })
}

/// Matches an item against a shape, and the shape's fields against their patterns. The outer error means that the
/// script is invalid, and the inner one describes a mismatch.
fn fits(
    shape: &Shape,
    patterns: &Map<String, Json>,
    got: &Item,
    scope: &mut Scope<'_>,
) -> Result<Result<(), Mismatch>, Bad> {
    let differs = |wanted: &str| Ok(Err(format!("{got} where {wanted} is due")));
    match (shape, got) {
        (Shape::Uint(value), Item::Uint(number)) if number == value => Ok(Ok(())),
        (Shape::Uint(value), _) => differs(&value.to_string()),
        (Shape::Empty, Item::Bytes(bytes)) if bytes.is_empty() => Ok(Ok(())),
        (Shape::Empty, _) => differs("an empty byte string"),
        (Shape::Field(name), got) => match patterns.get(name) {
            None => Ok(Ok(())),
            Some(pattern) => Ok(scope
                .matches(pattern, got)?
                .map_err(|mismatch| format!("{name} is {mismatch}"))),
        },
        (Shape::Text(name), Item::Text(text)) => match patterns.get(name) {
            None => Ok(Ok(())),
            Some(pattern) => Ok(scope
                .matches(pattern, &Item::Bytes(text.clone().into_bytes()))?
                .map_err(|mismatch| format!("{name} is {mismatch}"))),
        },
        (Shape::Doc(shape), Item::Bytes(bytes)) => match Item::decode(bytes) {
            Ok(document) => fits(shape, patterns, &document, scope),
            Err(fault) => Ok(Err(format!("{got} is no document: {fault}"))),
        },
        (Shape::Array(shapes), Item::Array(items)) if shapes.len() == items.len() => {
            for (shape, item) in shapes.iter().zip(items) {
                if let Err(mismatch) = fits(shape, patterns, item, scope)? {
                    return Ok(Err(mismatch));
                }
            }
            Ok(Ok(()))
        }
        (Shape::Map(pairs), Item::Map(items)) => {
            let mut items = items.iter().peekable();
            for MapEntry { key, optional, shape } in pairs {
                match items.next_if(|(got, _)| got == key) {
                    Some((_, item)) => {
                        if let Err(mismatch) = fits(shape, patterns, item, scope)? {
                            return Ok(Err(mismatch));
                        }
                    }
                    None if *optional => {}
                    None => return differs(&format!("key {key}")),
                }
            }
            match items.next() {
                Some((key, _)) => Ok(Err(format!("key {key} is not due in {got}"))),
                None => Ok(Ok(())),
            }
        }
        (Shape::Text(_), _) => differs("text"),
        (Shape::Doc(_), _) => differs("a byte string"),
        (Shape::Array(shapes), _) => differs(&format!("an array of {}", shapes.len())),
        (Shape::Map(_), _) => differs("a map"),
    }
}

impl Shape {
    /// Parses a layout from the schema. A number is a constant such as a frame's tag, and must be an unsigned integer.
    /// A string names a field, and `{"doc": …}` is CBOR nested in a byte string.
    fn parse(json: &Json) -> Result<Self, Bad> {
        Ok(match json {
            Json::Number(number) => Shape::Uint(number.as_u64().ok_or_else(|| Bad("a tag".into()))?),
            Json::String(name) => Shape::Field(name.clone()),
            Json::Array(shapes) => Shape::Array(shapes.iter().map(Shape::parse).collect::<Result<_, _>>()?),
            Json::Object(object) => {
                if let Some(shape) = object.get("doc") {
                    return Ok(Shape::Doc(Box::new(Shape::parse(shape)?)));
                }
                if let Some(Json::String(name)) = object.get("text") {
                    return Ok(Shape::Text(name.clone()));
                }
                // `{"bytes": ""}` is the empty byte string. With a name it is an ordinary field here. That
                // spelling matters only as a signature's `over`, where it sets `Sign::raw`.
                if let Some(Json::String(name)) = object.get("bytes") {
                    return Ok(if name.is_empty() {
                        Shape::Empty
                    } else {
                        Shape::Field(name.clone())
                    });
                }

                // Any other object is a map, in which `?` marks an optional key.
                let mut pairs = Vec::new();
                for (key, shape) in object {
                    let number = key.trim_end_matches('?');
                    let number = number.parse().map_err(|_| Bad(format!("{key} is no key")))?;
                    pairs.push(MapEntry {
                        key: number,
                        optional: key.ends_with('?'),
                        shape: Shape::parse(shape)?,
                    });
                }
                pairs.sort_by_key(|entry| entry.key);
                Shape::Map(pairs)
            }
            other => return bad(format!("no shape: {other}")),
        })
    }

    /// How specific a shape is. The more structure it fixes, the higher its weight.
    fn specificity(&self) -> usize {
        match self {
            Shape::Uint(_) | Shape::Empty | Shape::Text(_) => 1,
            Shape::Field(_) => 0,
            Shape::Doc(shape) => 1 + shape.specificity(),
            Shape::Array(shapes) => 1 + shapes.iter().map(Shape::specificity).sum::<usize>(),
            Shape::Map(pairs) => {
                1 + pairs
                    .iter()
                    .map(|entry| 1 + entry.shape.specificity())
                    .sum::<usize>()
            }
        }
    }

    /// Whether the shape contains this field.
    fn names(&self, field: &str) -> bool {
        match self {
            Shape::Uint(_) | Shape::Empty => false,
            Shape::Field(name) | Shape::Text(name) => {
                name == field || (name == "quorum_unsigned" && field == "quorum")
            }
            Shape::Doc(shape) => shape.names(field),
            Shape::Array(shapes) => shapes.iter().any(|shape| shape.names(field)),
            Shape::Map(pairs) => pairs.iter().any(|entry| entry.shape.names(field)),
        }
    }
}

fn kind(json: &Json) -> Result<Kind, Bad> {
    let shape = |form: &str| match &json[form] {
        Json::Null => Ok(None),
        // `"map": "array"` gives no layout. It says that the frame is sent as an array in the map form too.
        Json::String(_) => Ok(None),
        other => Shape::parse(other).map(Some),
    };
    let from = json["from"].as_str().unwrap_or_default();
    let names = |json: &Json| -> Vec<String> {
        let list = json.as_array().into_iter().flatten();
        list.filter_map(|name| Some(name.as_str()?.to_owned())).collect()
    };
    let sign = match &json["sign"] {
        Json::Null => None,
        sign => Some(Sign {
            field: sign["field"].as_str().unwrap_or_default().to_owned(),
            key: sign["key"].as_str().map(str::to_owned),
            over: Shape::parse(&sign["over"])?,
            // `{"bytes": field}` signs the field's bytes without their CBOR header.
            raw: sign["over"].get("bytes").is_some(),
        }),
    };

    Ok(Kind {
        from_relay: matches!(from, "relay" | "both"),
        array: shape("array")?,
        map: shape("map")?,
        array_only: json["map"] == "array",
        default: json["default"].as_object().cloned().unwrap_or_default(),
        content_hash: names(&json["content_hash"]["over"]),
        sign,
    })
}

impl Schema {
    /// What the frame's signature covers.
    pub fn signing_input(&self, name: &str, fields: &Fields) -> Result<Vec<u8>, Bad> {
        match &self.kind(name)?.sign {
            Some(sign) => Ok(build(&sign.over, fields)?.encode()),
            None => bad(format!("{name} is not signed")),
        }
    }
}

/// What is left of an ERROR's `detail` in this wire form. The map form carries it only if it is a state hash, of 32
/// bytes.
pub(crate) fn detail_in(form: Form, detail: Vec<u8>) -> Vec<u8> {
    match form {
        Form::Map if detail.len() != 32 => Vec::new(),
        _ => detail,
    }
}

/// The value of an integer field.
pub(crate) fn number(fields: &Fields, name: &str) -> Result<u64, Bad> {
    uint(get(fields, name)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relays_text_is_printed_on_one_line() {
        for (form, bytes) in [
            (
                Form::Array,
                Item::Array(vec![
                    Item::Uint(15),
                    Item::Array(vec![
                        Item::Bytes(b"\x1b]0;x\x07".to_vec()),
                        Item::Bytes(vec![b'\n'; 5_000]),
                        Item::Uint(0),
                        Item::Bytes(Vec::new()),
                    ]),
                ]),
            ),
            (
                Form::Map,
                Item::Map(vec![
                    (0, Item::Uint(8)),
                    (
                        1,
                        Item::Map(vec![
                            (1, Item::Text("\x1b]0;x\x07".into())),
                            (2, Item::Text("\n".repeat(5_000))),
                        ]),
                    ),
                ]),
            ),
        ] {
            let refusal = Refusal::of(&bytes, form).expect("an ERROR");
            for told in [refusal.to_string(), bytes.to_string()] {
                assert!(!told.contains(char::is_control) && told.len() < 500, "{told:?}");
            }
        }
        let known = Item::Array(vec![
            Item::Uint(15),
            Item::Array(vec![
                Item::Bytes(b"denied".to_vec()),
                Item::Bytes(b"writer_not_in_access_set".to_vec()),
                Item::Uint(5),
                Item::Bytes(vec![1]),
            ]),
        ]);
        let told = Refusal::of(&known, Form::Array).expect("an ERROR").to_string();
        assert_eq!(
            told,
            "ERROR denied/writer_not_in_access_set, retry after 5 s, detail h'01'"
        );
    }
}
