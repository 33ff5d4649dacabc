//! Draws plots as inline SVG: bars and points with their spread, and lines.
//!
//! Each is drawn twice, wide and narrow, because text that is scaled down with a plot cannot be read. The page's style shows
//! the narrow one on a phone, and where several stand side by side. The wide one is also kept as a file of its own.

use super::cells::{number, wrap};
use super::tones::Tone;
use super::xml::Xml;

/// Each plot is drawn twice, for wide and for narrow screens. These are the CSS class and the width in pixels of each
/// drawing.
const SIZES: [(&str, f64); 2] = [("wide", 860.0), ("narrow", 360.0)];
/// A width in pixels that lies between those of the two drawings, and so tells them apart.
const NARROW_WIDTH_MAX: f64 = 500.0;
/// The most lines in one plot. More would be unreadable, so they go into another plot.
pub(super) const LINES_MAX: usize = 12;
/// The width in pixels that is allowed for one character. It is enough for a wide font.
const CHAR_WIDTH: f64 = 7.6;
/// The height of a line of text, in pixels.
const LINE_HEIGHT: f64 = 16.0;
const BAR_HEIGHT: f64 = 14.0;
const PLOT_HEIGHT: f64 = 260.0;
const NARROW_PLOT_HEIGHT: f64 = 170.0;
/// The dash pattern of an unbroken line.
const SOLID: &str = "none";
const GRID: (&str, &str) = ("#8885", SOLID);
/// The dash patterns that tell apart lines of the same colour.
const DASHES: [&str; 6] = [SOLID, "7 4", "2 3", "9 3 2 3", "14 4", "2 7"];
/// The numbers of corners of the marks that tell apart points of the same colour. The first mark is a dot.
const CORNERS: [u8; 5] = [0, 3, 4, 5, 6];

/// A finished plot.
pub(super) struct Plot {
    pub(super) title: String,
    /// Both drawings, for a page.
    pub(super) inline: Xml,
    /// The text of a stand-alone SVG file.
    pub(super) file: String,
}

/// The plots that have been drawn, in their order.
#[derive(Default)]
pub(super) struct Plots {
    pub(super) all: Vec<Plot>,
    /// Whether plots that add nothing to the tables are drawn too. A page leaves them out, but a script that reads the files
    /// of `--svg` needs its file whatever the values are.
    pub(super) keeps_dull: bool,
}

/// One bar.
pub(crate) struct Bar {
    pub(crate) label: String,
    pub(crate) tone: Tone,
    pub(crate) value: f64,
    /// The minimum and maximum over all runs.
    pub(crate) spread: (f64, f64),
}

/// Bars that stand together below a heading, which may be empty.
pub(super) struct Group<'a> {
    pub(super) heading: &'a str,
    pub(super) bars: &'a [Bar],
}

/// The data of one line in a plot. It may consist of a single point.
#[derive(Clone)]
pub(super) struct Series {
    pub(super) label: String,
    pub(super) tone: Tone,
    pub(super) points: Vec<(f64, f64)>,
    /// The points of failed or invalid measurements. They are marked with a cross in place of a dot.
    pub(super) failed: Vec<(f64, f64)>,
    /// Error bars: an x, and the minimum and maximum over the runs there.
    pub(super) spreads: Vec<(f64, (f64, f64))>,
    /// Horizontal error bars: a y, and the minimum and maximum of x there.
    pub(super) x_spreads: Vec<(f64, (f64, f64))>,
}

impl Series {
    /// A line without crosses and error bars.
    pub(super) fn new(label: String, tone: Tone, points: Vec<(f64, f64)>) -> Self {
        Self {
            label,
            tone,
            points,
            failed: Vec::new(),
            spreads: Vec::new(),
            x_spreads: Vec::new(),
        }
    }

    /// The points and the failed ones together, from left to right.
    fn all_points(&self) -> Vec<(f64, f64)> {
        let mut all = [self.points.as_slice(), &self.failed].concat();
        all.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        all
    }
}

/// How a value maps to a position on an axis.
#[derive(Clone, Copy)]
pub(super) enum Axis {
    /// Linear, and including 0.
    Linear,
    /// Logarithmic.
    Log,
    /// An axis for quantiles: 0.9, 0.99, 0.999 and so on are evenly spaced, and the maximum is half a step after the last.
    Nines {
        /// The highest quantile below 1.
        last: f64,
    },
}

impl Axis {
    fn place(self, value: f64) -> f64 {
        match self {
            Axis::Linear => value,
            Axis::Log => value.max(1e-6).log10(),
            Axis::Nines { last } if value >= 1.0 => -(1.0 - last).log10() + 0.5,
            Axis::Nines { .. } => -(1.0 - value).log10(),
        }
    }

    /// Chooses the ticks of an axis that covers `values`, as pairs of a value and its label. The first and the last
    /// tick are the ends of the axis, and at most `count` lie between them.
    fn ticks(self, values: impl Iterator<Item = f64>, count: usize) -> Vec<(f64, String)> {
        let (least, most) = values.fold((f64::INFINITY, 0.0), |(least, most): (f64, f64), value| {
            (least.min(value), most.max(value))
        });

        // These are the round values 1, 2 and 5 times each power of ten from 0.0001 on. They are computed by division,
        // because multiplying by an inexact fraction adds rounding errors: 3 / 10 is 0.3, but 3 * 0.1 is not.
        let round_values =
            (0..19).flat_map(|exponent| [1.0, 2.0, 5.0].map(|digit| digit * 10f64.powi(exponent) / 1e4));
        let labelled = |value: f64| {
            (
                value,
                number(value, 4)
                    .trim_end_matches('0')
                    .trim_end_matches('.')
                    .to_owned(),
            )
        };

        match self {
            Axis::Linear => {
                let most = if most > 0.0 { most } else { 1.0 };
                let least = least.min(0.0);
                let span = most - least;
                let mut steps = round_values;
                let step = steps
                    .find(|step| span / step <= (count - 1) as f64)
                    .unwrap_or(span);

                // The axis ends at the extreme value itself, with a tick that has no label, where a further step would
                // stay mostly empty. It does so for any negative value, such as the time of a run's warm-up, and at the
                // upper end if the value is at most a quarter of a step beyond a tick.
                let steps_from_zero = (least / step).ceil() as i64..=(most / step - 0.25).ceil() as i64;
                let mut ticks = Vec::from_iter(steps_from_zero.map(|at| labelled(at as f64 * step)));
                if least < ticks[0].0 {
                    ticks.insert(0, (least, String::new()));
                }
                if most > ticks[ticks.len() - 1].0 {
                    ticks.push((most, String::new()));
                }
                ticks
            }
            Axis::Log => {
                let all: Vec<f64> = round_values.collect();
                // Find the round values that enclose the data. Without data, `least` is infinite and `most` is 0. The
                // clamps keep both indices in range, and `last` above `first`.
                let first = all
                    .partition_point(|value| *value <= least.min(most))
                    .clamp(1, all.len() - 1)
                    - 1;
                let last = all
                    .partition_point(|value| *value < most)
                    .clamp(first + 1, all.len() - 1);

                // If there are too many round values, only powers of ten are shown. Two ticks of `count` are held
                // back, because both ends are then rounded outwards to a multiple of the stride.
                const PER_DECADE: usize = 3;
                let stride = if last - first < count {
                    1
                } else {
                    PER_DECADE * (last - first).div_ceil(PER_DECADE * (count - 2))
                };
                let shown = (first / stride..=last.div_ceil(stride)).filter_map(|at| all.get(at * stride));
                shown.copied().map(labelled).collect()
            }
            Axis::Nines { last } => [0.0, 0.5, 0.9, 0.99, 0.999, 0.9999, 0.99999]
                .into_iter()
                .filter(|&quantile| {
                    // The narrow drawing has room for five ticks only, so it shows a selection beside the maximum.
                    let has_room_for_all = count > 5;
                    quantile <= last && (has_room_for_all || [0.0, 0.9, 0.99, 0.9999].contains(&quantile))
                })
                .map(|quantile| (quantile, format!("p{}", (quantile * 1e5).round() / 1e3)))
                .chain([(1.0, "max".to_owned())])
                .collect(),
        }
    }
}

/// Draws a horizontal bar chart whose axis begins at 0. Each bar stands below its label, and shows its median and the
/// range of its runs.
pub(crate) fn bars(xml: &mut Xml, title: &str, digits: usize, bars: &[Bar]) {
    let mut plots = Plots::default();
    grouped_bars(&mut plots, title, digits, &[Group { heading: "", bars }]);
    xml.append(&plots.all[0].inline);
}

/// Draws [`bars`] in groups, on one axis.
pub(super) fn grouped_bars(plots: &mut Plots, title: &str, digits: usize, groups: &[Group<'_>]) {
    let bars = Vec::from_iter(groups.iter().flat_map(|group| group.bars));
    plot(plots, title, |xml, width| {
        let text = |bar: &Bar| match [bar.value, bar.spread.0, bar.spread.1].map(|it| number(it, digits)) {
            [median, low, high] if low != high => format!("{median} ({low} to {high})"),
            [median, ..] => median,
        };
        // The axis leaves room on its right for the longest text of a value, and for a margin.
        let room = width - 10.0 - bars.iter().map(|bar| text_width(&text(bar))).fold(0.0, f64::max);
        let ends = bars.iter().map(|bar| bar.spread.1.max(bar.value).max(0.0));
        let tick_count = if width > NARROW_WIDTH_MAX { 9 } else { 3 };
        let ticks = Axis::Linear.ticks(ends, tick_count);
        let place = |value| scaled(Axis::Linear, &ticks, value, 1.0, 1.0 + room);

        let mut top = paragraph(xml, (1.0, 0.0), width, title) + 8.0;
        let headed = groups.iter().flat_map(|group| {
            let headings = std::iter::once(group.heading).chain(std::iter::repeat(""));
            headings.zip(group.bars)
        });
        for (heading, bar) in headed {
            if !heading.is_empty() {
                xml.element("g", &[("font-weight", &"bold")], |xml| {
                    top = paragraph(xml, (1.0, top + 10.0), width, heading);
                });
            }
            top = paragraph(xml, (1.0, top), width, &bar.label) + 3.0;
            // The vertical grid lines are drawn only at the height of each bar, so that they cross no label.
            for (value, _) in &ticks {
                stroke(
                    xml,
                    &[
                        (place(*value), top - 2.0),
                        (place(*value), top + BAR_HEIGHT + 2.0),
                    ],
                    GRID,
                    1.0,
                );
            }

            // A bar keeps a minimal length, so that a value of 0 is still visible.
            let length = round(place(bar.value) - 1.0).max(0.5);
            let middle = top + BAR_HEIGHT / 2.0;
            xml.leaf(
                "rect",
                &[
                    ("x", &1),
                    ("y", &top),
                    ("width", &length),
                    ("height", &BAR_HEIGHT),
                    ("fill", &bar.tone.colour()),
                ],
            );

            let (low, high) = bar.spread;
            let from = place(low);
            let to = place(high);
            error_bar(xml, [(from, middle), (to, middle)], "currentColor");
            let end = place(bar.value).max(to) + 6.0;
            label(xml, end, middle + 4.0, "start", &text(bar));
            top += BAR_HEIGHT + 6.0;
        }

        let pen = ("currentColor", SOLID);
        stroke(xml, &[(1.0, top), (1.0 + room, top)], pen, 1.0);
        for (at, (value, text)) in ticks.iter().enumerate() {
            stroke(xml, &[(place(*value), top), (place(*value), top + 5.0)], pen, 1.0);
            let anchor = if at == 0 { "start" } else { "middle" };
            label(xml, place(*value), top + 18.0, anchor, text);
        }

        // The drawing's height includes the labels of the ticks.
        top + 24.0
    });
}

/// A horizontal or vertical line with a cap at each end. It is left out if the ends coincide.
fn error_bar(xml: &mut Xml, [from, to]: [(f64, f64); 2], colour: &str) {
    if from == to {
        return;
    }
    let (dx, dy) = if from.0 == to.0 { (4.0, 0.0) } else { (0.0, 4.0) };
    let cap = |(x, y): (f64, f64)| [(x - dx, y - dy), (x + dx, y + dy)];
    for points in [[from, to], cap(from), cap(to)] {
        stroke(xml, &points, (colour, SOLID), 1.2);
    }
}

/// Whether the largest of these values exceeds the smallest by more than 1 %. A plot of values that do not, such as one
/// bar or a level line, shows nothing that the tables lack.
pub(super) fn vary(values: impl Iterator<Item = f64>) -> bool {
    let (least, most) = values.fold((f64::INFINITY, f64::NEG_INFINITY), |(least, most), value| {
        (least.min(value), most.max(value))
    });
    most - least > 0.01 * least.abs()
}

/// Plots `series`, with at most [`LINES_MAX`] lines in each plot. A page gets nothing unless their values [`vary`].
pub(super) fn section(plots: &mut Plots, titles: [&str; 2], axes: [Axis; 2], series: &[Series]) {
    let heights = series.iter().flat_map(|one| &one.points).map(|(_, y)| *y);
    // Series of single points, as in a scatter plot, also differ by where they stand.
    let dots = series.iter().filter(|one| one.points.len() == 1);
    let is_dull = !vary(heights) && !vary(dots.map(|one| one.points[0].0));
    if series.is_empty() || (is_dull && !plots.keeps_dull) {
        return;
    }

    for part in series.chunks(LINES_MAX) {
        lines(plots, titles, axes, part, None);
    }
}

/// Draws a line chart of `series` with a legend, and a dashed horizontal line at `bound` if there is one.
pub(super) fn lines(
    plots: &mut Plots,
    [x_title, y_title]: [&str; 2],
    [x_axis, y_axis]: [Axis; 2],
    series: &[Series],
    bound: Option<f64>,
) {
    let all = || series.iter().flat_map(|one| one.points.iter().chain(&one.failed));
    plot(plots, y_title, |xml, width| {
        let x_ends = series
            .iter()
            .flat_map(|one| &one.x_spreads)
            .flat_map(|(_, (low, high))| [*low, *high]);
        let x_tick_count = if width > NARROW_WIDTH_MAX { 9 } else { 5 };
        let xs = x_axis.ticks(all().map(|(x, _)| *x).chain(x_ends), x_tick_count);
        let ends = series
            .iter()
            .flat_map(|one| &one.spreads)
            .flat_map(|(_, (low, high))| [*low, *high]);
        let y_tick_count = 8;
        let ys = y_axis.ticks(all().map(|(_, y)| *y).chain(ends).chain(bound), y_tick_count);

        // The plot's edges leave room for the title and the ticks' labels. Bare numbers are offsets in pixels.
        let widest =
            |ticks: &[(f64, String)]| ticks.iter().map(|(_, text)| text_width(text)).fold(0.0, f64::max);
        let left = widest(&ys) + 10.0;
        let right = width - widest(&xs) / 2.0 - 4.0;
        let top = paragraph(xml, (1.0, 0.0), width, y_title) + 14.0;
        let bottom = top
            + if width > NARROW_WIDTH_MAX {
                PLOT_HEIGHT
            } else {
                NARROW_PLOT_HEIGHT
            };
        let x = |value| scaled(x_axis, &xs, value, left, right);
        let y = |value| scaled(y_axis, &ys, value, bottom, top);

        for (value, text) in &xs {
            stroke(xml, &[(x(*value), top), (x(*value), bottom)], GRID, 1.0);
            label(xml, x(*value), bottom + 18.0, "middle", text);
        }
        for (value, text) in &ys {
            stroke(xml, &[(left, y(*value)), (right, y(*value))], GRID, 1.0);
            label(xml, left - 6.0, y(*value) + 4.0, "end", text);
        }
        if let Some(bound) = bound {
            stroke(
                xml,
                &[(left, y(bound)), (right, y(bound))],
                ("currentColor", DASHES[1]),
                1.2,
            );
        }

        // `below` is the y coordinate under all that is drawn so far. With a margin, it becomes the drawing's height.
        let mut below = bottom + 22.0;
        for line in wrap(x_title, ((right - left) / CHAR_WIDTH) as usize) {
            below += LINE_HEIGHT;
            label(xml, (left + right) / 2.0, below, "middle", line);
        }
        below += 8.0;

        for (at, one) in series.iter().enumerate() {
            let colour = one.tone.colour();
            let alike = series[..at]
                .iter()
                .filter(|other| other.tone.colour() == colour)
                .count();
            let pen = (colour, DASHES[alike % DASHES.len()]);

            // A sweep's line also passes through its invalid points, which often lie where the curve bends. The
            // failed steps of a search stay apart, since they repeat and interleave with the steps that held.
            let path = match bound {
                Some(_) => one.points.clone(),
                None => one.all_points(),
            };
            let path = Vec::from_iter(path.into_iter().map(|(at, value)| (x(at), y(value))));
            stroke(xml, &path, pen, 1.8);
            let corners = CORNERS[alike % CORNERS.len()];
            draw_marks(xml, one, corners, x, y);

            // The line's entry in the legend stands below the plot.
            stroke(xml, &[(1.0, below + 12.0), (27.0, below + 12.0)], pen, 2.5);
            if corners > 0 {
                mark(xml, (14.0, below + 12.0), 4.0, corners, colour);
            }
            below = paragraph(xml, (34.0, below), width, &one.label) + 2.0;
        }

        let has_crosses = series.iter().any(|one| !one.failed.is_empty());
        let note = match bound {
            Some(_) if has_crosses => {
                "Crosses mark runs that exceeded the dashed bound, lost frames or were invalid."
            }
            Some(_) => "The dashed line is the bound.",
            None if has_crosses => "Crosses mark invalid rows.",
            None => return below + 4.0,
        };
        below = paragraph(xml, (1.0, below), width, note);
        below + 4.0
    });
}

/// Draws a dot, or a regular polygon of about its area that has this many corners.
fn mark(xml: &mut Xml, (cx, cy): (f64, f64), radius: f64, corners: u8, colour: &str) {
    if corners == 0 {
        xml.leaf(
            "circle",
            &[("cx", &cx), ("cy", &cy), ("r", &radius), ("fill", &colour)],
        );
        return;
    }

    let reach = radius * (1.0 + 1.5 / f64::from(corners));
    let corner = |number: u8| {
        let (sin, cos) = (std::f64::consts::TAU * f64::from(number) / f64::from(corners)).sin_cos();
        format!("{},{}", round(cx + reach * sin), round(cy - reach * cos))
    };
    let points = Vec::from_iter((0..corners).map(corner)).join(" ");
    xml.leaf("polygon", &[("points", &points), ("fill", &colour)]);
}

/// Draws the error bars, [marks](mark) and crosses of a line. `x` and `y` convert values to pixels.
fn draw_marks(xml: &mut Xml, series: &Series, corners: u8, x: impl Fn(f64) -> f64, y: impl Fn(f64) -> f64) {
    let colour = series.tone.colour();
    let pixel = |&(value_x, value_y): &(f64, f64)| (x(value_x), y(value_y));
    let points: Vec<_> = series.points.iter().map(pixel).collect();

    for (at, (low, high)) in &series.spreads {
        error_bar(xml, [(x(*at), y(*low)), (x(*at), y(*high))], colour);
    }
    for (at, (low, high)) in &series.x_spreads {
        error_bar(xml, [(x(*low), y(*at)), (x(*high), y(*at))], colour);
    }

    // Dots are drawn only on a line with few points, because many would hide the line.
    if points.len() <= 40 {
        let radius = if points.len() == 1 { 5.0 } else { 2.5 };
        for point in points {
            mark(xml, point, radius, corners, colour);
        }
    }

    for (cx, cy) in series.failed.iter().map(pixel) {
        for dy in [-4.0, 4.0] {
            stroke(
                xml,
                &[(cx - 4.0, cy + dy), (cx + 4.0, cy - dy)],
                (colour, SOLID),
                2.0,
            );
        }
    }
}

/// The pixel at which a value lies, on an axis whose first tick is at `from` and whose last is at `to`.
fn scaled(axis: Axis, ticks: &[(f64, String)], value: f64, from: f64, to: f64) -> f64 {
    let least = axis.place(ticks[0].0);
    let most = axis.place(ticks[ticks.len() - 1].0);
    let share = (axis.place(value) - least) / (most - least);
    round(from + share.clamp(0.0, 1.0) * (to - from))
}

fn round(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

fn text_width(text: &str) -> f64 {
    text.chars().count() as f64 * CHAR_WIDTH
}

/// Adds a plot. `draw` gets the width of each drawing and returns its height.
fn plot(plots: &mut Plots, title: &str, draw: impl Fn(&mut Xml, f64) -> f64) {
    let mut inline = Xml::default();
    let mut file = Xml::default();
    for (class, width) in SIZES {
        let mut shapes = Xml::default();
        let height = draw(&mut shapes, width);
        let view = format!("0 0 {width} {height}");

        // Only the wide drawing is also kept as a file of its own.
        if class == SIZES[0].0 {
            let attributes: [super::xml::Attribute<'_>; 7] = [
                ("xmlns", &"http://www.w3.org/2000/svg"),
                ("viewBox", &view),
                ("width", &width),
                ("height", &height),
                ("font-family", &"sans-serif"),
                ("font-size", &12),
                ("color", &"#000"),
            ];
            file.element("svg", &attributes, |file| {
                file.words("title", &[], title);
                file.leaf(
                    "rect",
                    &[("width", &"100%"), ("height", &"100%"), ("fill", &"#fff")],
                );
                file.append(&shapes);
            });
        }

        let attributes: [super::xml::Attribute<'_>; 4] = [
            ("viewBox", &view),
            ("class", &class),
            ("role", &"img"),
            ("aria-label", &title),
        ];
        inline.element("svg", &attributes, |xml| xml.append(&shapes));
    }

    // Some converters to PDF cannot read a colour with transparency, so the grid is opaque in the stand-alone file.
    let file = file.finish().replace("stroke=\"#8885\"", "stroke=\"#ddd\"");
    let title = title.to_owned();
    plots.all.push(Plot { title, inline, file });
}

/// Draws text from this top left corner, wrapped at the plot's right edge. Returns the y coordinate below it.
fn paragraph(xml: &mut Xml, (x, mut y): (f64, f64), width: f64, text: &str) -> f64 {
    for line in wrap(text, ((width - x) / CHAR_WIDTH) as usize) {
        y += LINE_HEIGHT;
        label(xml, x, y, "start", line);
    }
    y + 2.0
}

fn label(xml: &mut Xml, x: f64, y: f64, anchor: &str, text: &str) {
    // The tick at the end of an axis may have no label.
    if text.is_empty() {
        return;
    }

    let x = round(x);
    let y = round(y);
    xml.words("text", &[("x", &x), ("y", &y), ("text-anchor", &anchor)], text);
}

/// A line through the points, in a colour and a pattern of dashes.
fn stroke(xml: &mut Xml, points: &[(f64, f64)], (colour, dashes): (&str, &str), width: f64) {
    let points = Vec::from_iter(points.iter().map(|(x, y)| format!("{},{}", round(*x), round(*y)))).join(" ");
    xml.leaf(
        "polyline",
        &[
            ("points", &points),
            ("fill", &"none"),
            ("stroke", &colour),
            ("stroke-dasharray", &dashes),
            ("stroke-width", &width),
        ],
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers of this attribute, of all elements of this name in the wide drawing.
    fn values(text: &str, element: &str, attribute: &str) -> Vec<f64> {
        let parsed = roxmltree::Document::parse(text.split_inclusive("</svg>").next().expect("a drawing"))
            .expect("well-formed");
        let elements = parsed.descendants().filter(|node| node.has_tag_name(element));
        elements
            .filter_map(|node| node.attribute(attribute))
            .map(|value| value.parse().expect("a number"))
            .collect()
    }

    /// Both drawings of one line.
    fn drawn(axes: [Axis; 2], series: Series, bound: Option<f64>) -> String {
        let mut plots = Plots::default();
        lines(&mut plots, ["x", "y"], axes, &[series], bound);
        plots.all.remove(0).inline.finish()
    }

    #[test]
    fn bars_are_as_long_as_their_values() {
        let bar = |value| Bar {
            label: format!("{value} <&>"),
            tone: Tone::Result(0),
            value,
            spread: (value * 0.5, value),
        };
        let mut xml = Xml::default();
        bars(&mut xml, "", 1, &[bar(10.0), bar(5.0), bar(0.0)]);
        let text = xml.finish();
        let widths = values(&text, "rect", "width");
        assert_eq!(widths.len(), 3);
        assert!((700.0..860.0).contains(&widths[0]));
        assert!((widths[0] - 2.0 * widths[1]).abs() < 1.0 && widths[2] < 1.0);
        let tick = format!("x=\"{}\"", round(1.0 + widths[0]));
        assert!(
            text.lines()
                .any(|line| line.contains(&tick) && line.contains(">10<")),
            "{text}"
        );
    }

    #[test]
    fn points_lie_inside_and_in_order() {
        let series = Series {
            label: "a".into(),
            tone: Tone::Result(0),
            points: vec![(0.0, 0.1), (0.9, 1.0), (0.99, 10.0), (1.0, 100.0)],
            failed: vec![(0.5, 100.0)],
            spreads: vec![(0.9, (0.5, 2.0))],
            x_spreads: vec![(10.0, (0.9, 1.0))],
        };
        let text = drawn([Axis::Nines { last: 0.99 }, Axis::Log], series, Some(5.0));
        let xs = values(&text, "circle", "cx");
        let ys = values(&text, "circle", "cy");
        assert!(xs.windows(2).all(|pair| pair[0] < pair[1]), "{xs:?}");
        assert!(ys.windows(2).all(|pair| pair[0] > pair[1]), "{ys:?}");
        assert!(xs.iter().all(|x| (20.0..860.0).contains(x)));
        // Each factor of ten has the same height.
        assert!(((ys[0] - ys[1]) - (ys[2] - ys[3])).abs() < 0.5, "{ys:?}");
        let cap = format!("points=\"{},", round(xs[1] - 4.0));
        assert_eq!(text.matches(&cap).count(), 2, "an error bar has two caps");
        let across = format!("points=\"{},{y} {},{y}\"", xs[1], xs[3], y = ys[2]);
        assert!(text.contains(&across), "a horizontal error bar spans its range");
        assert!(text.contains("p99<") && text.contains("max<"), "{text}");
    }

    /// The x coordinates along the line of a series that has valid points at 1 and 3, and failed ones at 4 and 2.
    fn path_with_failed_points(bound: Option<f64>) -> Vec<f64> {
        let series = Series {
            failed: vec![(4.0, 9.0), (2.0, 5.0)],
            ..Series::new("a".into(), Tone::Result(0), vec![(1.0, 1.0), (3.0, 2.0)])
        };
        let text = drawn([Axis::Linear; 2], series, bound);
        assert_eq!(values(&text, "circle", "cx").len(), 2, "failed points get no dot");
        let line = text.lines().find(|line| line.contains("stroke-width=\"1.8\""));
        let points = line.expect("a line").split('"').nth(1).expect("its points");
        let xs = points.split(' ').filter_map(|point| point.split_once(','));
        xs.map(|(x, _)| x.parse().expect("a number")).collect()
    }

    #[test]
    fn a_sweeps_line_passes_through_its_invalid_points_in_order() {
        let xs = path_with_failed_points(None);
        assert_eq!(xs.len(), 4);
        assert!(xs.is_sorted(), "{xs:?}");
    }

    #[test]
    fn a_searchs_line_leaves_out_its_failed_steps() {
        assert_eq!(path_with_failed_points(Some(3.0)).len(), 2);
    }

    #[test]
    fn one_point_and_none_are_drawn_too() {
        for points in [
            vec![],
            vec![(3.0, 3.0)],
            vec![(0.0, 0.0)],
            vec![(1e-9, 1e-9), (1e30, 1e30)],
        ] {
            let one = Series::new(String::new(), Tone::Baseline, points);
            assert!(!drawn([Axis::Linear, Axis::Log], one, None).contains("NaN"));
        }
    }
}
