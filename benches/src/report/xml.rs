//! Writes elements and text. Everything except the names in our own code is escaped, so no measured value,
//! user input or relay message can become markup. The output is well-formed XML that HTML parsers read the
//! same way.

use std::fmt::{Display, Write as _};

/// An attribute's name and value.
pub(crate) type Attribute<'a> = (&'static str, &'a dyn Display);

/// A document under construction.
#[derive(Default)]
pub(crate) struct Xml {
    out: String,
}

impl Xml {
    /// The beginning of an HTML page.
    pub(super) fn html() -> Self {
        Self {
            out: "<!DOCTYPE html>\n".to_owned(),
        }
    }

    /// Appends an element whose children `content` writes.
    pub(super) fn element(
        &mut self,
        name: &'static str,
        attributes: &[Attribute<'_>],
        content: impl FnOnce(&mut Self),
    ) {
        self.open(name, attributes);
        self.out.push('>');
        content(self);
        let _ = writeln!(self.out, "</{name}>");
    }

    /// An element with text in it.
    pub(crate) fn words(&mut self, name: &'static str, attributes: &[Attribute<'_>], text: impl Display) {
        self.element(name, attributes, |xml| xml.text(text));
    }

    /// Appends a self-closing element. Use it only for HTML's void elements, such as `meta`, and for SVG elements.
    pub(super) fn leaf(&mut self, name: &'static str, attributes: &[Attribute<'_>]) {
        self.open(name, attributes);
        self.out.push_str("/>\n");
    }

    /// Appends escaped text.
    pub(super) fn text(&mut self, text: impl Display) {
        escape(&text.to_string(), &mut self.out);
    }

    /// Appends the content of another document.
    pub(crate) fn append(&mut self, other: &Self) {
        self.out.push_str(&other.out);
    }

    /// The finished document.
    pub(super) fn finish(self) -> String {
        self.out
    }

    fn open(&mut self, name: &str, attributes: &[Attribute<'_>]) {
        let _ = write!(self.out, "<{name}");
        for (name, value) in attributes {
            let _ = write!(self.out, " {name}=\"");
            escape(&value.to_string(), &mut self.out);
            self.out.push('"');
        }
    }
}

/// Appends text with its markup escaped. XML 1.0 forbids most control characters even when escaped, so they are replaced.
fn escape(text: &str, out: &mut String) {
    for character in text.chars() {
        match character {
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '&' => out.push_str("&amp;"),
            '"' => out.push_str("&quot;"),
            '\n' | '\t' => out.push(character),
            '\u{fffe}' | '\u{ffff}' => out.push('\u{fffd}'),
            control if control.is_control() => out.push('\u{fffd}'),
            other => out.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_becomes_markup() {
        let evil = "</p><script>alert(1)</script> & \" ' \u{1b}[31m \u{ffff}";
        let mut xml = Xml::default();
        xml.element("div", &[("title", &evil)], |xml| {
            xml.words("p", &[], evil);
            xml.leaf("br", &[]);
        });
        let text = xml.finish();
        let parsed = roxmltree::Document::parse(&text).expect("well-formed");
        assert!(
            parsed
                .descendants()
                .all(|node| node.tag_name().name() != "script")
        );
        let shown = evil.replace(['\u{1b}', '\u{ffff}'], "\u{fffd}");
        let root = parsed.root_element();
        assert_eq!(root.attribute("title"), Some(&*shown));
        assert_eq!(root.first_element_child().and_then(|p| p.text()), Some(&*shown));
    }
}
