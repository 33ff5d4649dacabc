//! The frame and the tables of an HTML page: no script, nothing fetched from anywhere. It is well-formed XML too.

use super::chart::Plot;
use super::xml::Xml;

/// The style sheet. It has no `<`, `>`, `&` or double quotes, so that HTML and XML read it alike. In a narrow window each
/// row of a table becomes a block, so that nothing has to be scrolled sideways.
const STYLE: &str = "
:root { color-scheme: light dark; }
body { font: 15px/1.45 system-ui, sans-serif; max-width: 1180px; margin: 1.5em auto; padding: 0 1em; overflow-wrap: anywhere; }
h1 { font-size: 1.35em; line-height: 1.25; margin-bottom: 0.3em; }
.lead { font-size: 1.15em; margin-top: 0; }
h2 { font-size: 1.1em; margin: 1.6em 0 0.4em; }
table { border-collapse: collapse; margin: 0.6em 0; }
th, td { padding: 4px 9px; border-bottom: 1px solid #8886; text-align: right; }
thead th { vertical-align: bottom; overflow-wrap: normal; }
td { white-space: nowrap; font-variant-numeric: tabular-nums; }
tbody th { text-align: left; font-weight: normal; min-width: 9em; }
.bad { color: #d43d2a; font-weight: bold; }
tbody .bad { display: block; font-size: 0.85em; }
summary { margin-top: 1em; cursor: pointer; }
.note { font-size: 0.9em; opacity: 0.8; margin: 0.4em 0; }
svg { display: block; width: 100%; font: 12px system-ui, sans-serif; }
svg text { fill: currentColor; }
svg.wide { max-width: 860px; }
svg.narrow { display: none; max-width: 440px; }
.plots { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(340px, 100%), 1fr)); gap: 1.2em 2em; }
.plots svg.wide { display: none; }
.plots svg.narrow { display: block; }
@media (max-width: 720px) {
  h1 { font-size: 1.2em; }
  .lead { font-size: 1em; }
  svg.wide { display: none; }
  svg.narrow { display: block; }
}
@media (max-width: 1100px) {
  table, tbody { display: block; }
  thead, td:empty { display: none; }
  tr { display: grid; grid-template-columns: repeat(auto-fill, minmax(7.2em, 1fr)); padding: 6px 0; border-bottom: 1px solid #8886; }
  th, td { border: 0; padding: 2px 6px 2px 0; text-align: left; white-space: normal; }
  tbody th { grid-column: 1 / -1; font-weight: bold; }
  td::before { content: attr(data-title); display: block; font-size: 0.8em; opacity: 0.7; }
}
";

/// A row of a table.
pub(crate) struct Line {
    pub(crate) label: String,
    /// A warning, which is shown in red below the label.
    pub(crate) warning: Option<String>,
    pub(crate) cells: Vec<String>,
}

/// Builds a whole HTML page. Its heading is `answer`, which states the report's main result, and `body` writes the rest.
pub(crate) fn frame(answer: &str, body: impl FnOnce(&mut Xml)) -> String {
    let mut xml = Xml::html();
    xml.element(
        "html",
        &[("lang", &"en"), ("xmlns", &"http://www.w3.org/1999/xhtml")],
        |xml| {
            xml.element("head", &[], |xml| {
                xml.leaf("meta", &[("charset", &"utf-8")]);
                let view = "width=device-width, initial-scale=1";
                xml.leaf("meta", &[("name", &"viewport"), ("content", &view)]);
                xml.words("title", &[], "drover bench");
                xml.words("style", &[], STYLE);
            });
            xml.element("body", &[], |xml| {
                xml.words("h1", &[], answer);
                body(xml);
            });
        },
    );
    xml.finish()
}

/// Puts plots side by side, as many as the window has room for.
pub(super) fn side_by_side(xml: &mut Xml, plots: &[Plot]) {
    xml.element("div", &[("class", &"plots")], |xml| {
        for plot in plots {
            xml.append(&plot.inline);
        }
    });
}

/// A heading and a table from the cells of a table of text, whose header begins with the heading.
pub(super) fn titled_table(xml: &mut Xml, cells: &[Vec<String>]) {
    let lines = cells[1..].iter().map(|line| Line {
        label: line[0].clone(),
        warning: None,
        cells: line[1..].to_vec(),
    });
    xml.words("h2", &[], &cells[0][0]);
    table(
        xml,
        &Vec::from_iter(cells[0][1..].iter().map(String::as_str)),
        lines,
    );
}

/// A table with a column for the labels and one for each title.
pub(crate) fn table(xml: &mut Xml, titles: &[&str], lines: impl Iterator<Item = Line>) {
    xml.element("table", &[], |xml| {
        xml.element("thead", &[], |xml| {
            xml.element("tr", &[], |xml| {
                for title in [""].iter().chain(titles) {
                    xml.words("th", &[], title);
                }
            });
        });
        xml.element("tbody", &[], |xml| {
            for line in lines {
                row(xml, titles, &line);
            }
        });
    });
}

fn row(xml: &mut Xml, titles: &[&str], line: &Line) {
    xml.element("tr", &[], |xml| {
        xml.element("th", &[("scope", &"row")], |xml| {
            xml.text(&line.label);
            if let Some(warning) = &line.warning {
                xml.words("span", &[("class", &"bad")], warning);
            }
        });
        for (title, cell) in titles.iter().zip(&line.cells) {
            xml.words("td", &[("data-title", title)], cell);
        }
    });
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_style_needs_no_escaping() {
        assert!(!super::STYLE.contains(['<', '>', '&', '"']));
    }
}
