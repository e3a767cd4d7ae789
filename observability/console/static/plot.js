// Draws series with uPlot. Each has a colour and a dash pattern, so the colour is never alone.

/** There are more colours than kinds of operations. Each is visible on the light page and on the dark one. */
const COLOURS = [
  "#3b78d8", "#c9701c", "#1f9488", "#a05ad0", "#cf5480", "#7f8a96", "#94901a",
  "#f080f0", "#107010", "#10c020", "#30b0f0", "#f09090", "#905040", "#b01090",
  "#50c0a0", "#506080", "#d01010", "#e0a010", "#6040e0", "#a090f0", "#707030",
  "#b0a080", "#906090", "#409010", "#c080b0", "#e050c0", "#f05040", "#107060",
]; // prettier-ignore
const DASHES = [[], [7, 3], [2, 2], [8, 2, 2, 2], [4, 4], [2, 5], [12, 3], [2, 2, 2, 6]];
const plain = new Intl.NumberFormat("en", { maximumSignificantDigits: 12 });
const CHAR_PX = 7;
/** Without the legend, which takes as many lines as it needs. */
const HEIGHT_PX = 188;
const DAY_S = 86400;
/** The distances between time labels, in seconds. uPlot's own have gaps that can leave room for a single label. */
const TIME_STEPS = [
  0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30,
  ...[1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720].map((minutes) => minutes * 60),
  ...[1, 2, 4, 7, 15, 30, 60, 90, 180].map((days) => days * DAY_S),
  ...[1, 2, 5, 10, 25, 50, 100, 500, 2000].map((years) => years * 365 * DAY_S),
]; // prettier-ignore

/** Cut the middle, because names often differ only at their end. */
const shortened = (text, chars) =>
  text.length <= chars
    ? text
    : `${text.slice(0, (chars - 1) / 2)}…${text.slice(-Math.ceil((chars - 1) / 2))}`;

/** A CSS background that looks like the line or the bars of a series. */
function sample(style, isBars) {
  const [colour, dash] = [COLOURS, DASHES].map((all) => all[style % all.length]);
  let x = 0;
  const stops = dash.map((length, i) => `${i % 2 ? "#0000" : colour} ${x}px ${(x += length)}px`);
  return x && !isBars ? `repeating-linear-gradient(90deg, ${stops})` : colour;
}

/**
 * Draw into the element with this id. `series` has {label, values, style}, with `style` an index of the colours.
 * `xs` are seconds since 1970 if `isTime`. With `names`, they are indexes into it, and the series are bars.
 */
export function plot(id, { xs, series, isTime, names, xLabel, format = String }) {
  const element = document.getElementById(id);
  if (!element) return;
  const { color, borderColor } = getComputedStyle(element);
  const size = { width: element.clientWidth, height: HEIGHT_PX };
  const data = [xs, ...series.map((one) => one.values)];
  const shape = JSON.stringify([series.map((s) => s.label), isTime, names, xLabel, color, size]);
  if (element.shape === shape) return element.plot.data[0] === xs || element.plot.setData(data);

  const font = `11px ${getComputedStyle(document.body).fontFamily}`;
  const grid = { stroke: borderColor, width: 1 };
  const axis = { stroke: color, font, grid, ticks: { show: false } };
  const clock = (s) => new Date(s * 1000).toLocaleString("sv");
  const label = (s, step) => {
    if (step < 1) return `:${(s % 60).toFixed(3).padStart(6, "0")}`;
    if (step < 60) return clock(s).slice(11);
    const isDate = step >= DAY_S || (step >= 3600 && clock(s).endsWith("00:00:00"));
    return isDate ? clock(s).slice(step < DAY_S ? 5 : 0, 10) : clock(s).slice(11, 16);
  };
  const ticks = (_, seconds, axis, space, step) => seconds.map((s) => label(s, step));
  // Labels with only hours and minutes are short.
  const space = (_, axis, min, max, width) =>
    isTime && 42 * (max - min) > 30 * width && 42 * (max - min) < (DAY_S / 2) * width ? 42 : 72;
  const named = (_, indexes, axis, space, step) =>
    indexes.map((i) => shortened(names[i] ?? "", Math.floor(space / Math.min(step, 1) / CHAR_PX)));
  // uPlot would put a single time on an axis of years.
  const xRange = names
    ? [-0.5, xs.length - 0.5]
    : ({ data: [all] }, min, max) => (all.length === 1 ? [all[0] - 60, all[0] + 60] : [min, max]);
  const ySize = (_, labels) =>
    16 + CHAR_PX * Math.max(4, ...(labels ?? []).map((text) => text.length));
  const share = 0.7 / series.length;
  const bars = (i) => uPlot.paths.bars({
    disp: { x0: { unit: 1, values: () => xs.map((x) => x - 0.35 + i * share) }, size: { unit: 1, values: () => [share] } },
  }); // prettier-ignore
  const options = {
    ...size,
    padding: [8, 34, 0, 0],
    cursor: { y: false, drag: { x: false }, sync: { key: "page" } },
    scales: {
      x: { time: Boolean(isTime), range: xRange },
      y: { range: (_, min, max) => [Math.min(min, 0), Math.max(max * 1.1, 0) || 1] },
    },
    axes: [
      { ...axis, size: 26, space, grid: { show: false }, ...(names && { values: named }), ...(isTime && { values: ticks, incrs: TIME_STEPS }) },
      { ...axis, size: ySize, values: (_, ticks) => ticks.map(plain.format) },
    ], // prettier-ignore
    series: [
      { label: xLabel, value: (_, x) => (x == null ? "" : isTime ? clock(x) : (names?.[x] ?? x)) },
      ...series.map(({ label, style }, i) => {
        const [stroke, dash] = [COLOURS, DASHES].map((all) => all[style % all.length]);
        const value = (_, y) => (y == null ? "" : format(y));
        const look = names
          ? { paths: bars(i), fill: `${stroke}99`, points: { show: false } }
          : { dash };
        // A point without neighbours would be invisible on a line.
        const filter = (plot, n) => plot.data[n].flatMap((y, j, ys) =>
          y != null && ys[j - 1] == null && ys[j + 1] == null ? [j] : []); // prettier-ignore
        return {
          label,
          stroke,
          value,
          width: 1.5,
          points: { show: false, filter, size: 4, fill: stroke },
          ...look,
        };
      }),
    ],
    legend: { markers: { width: 0, fill: (_, i) => i && sample(series[i - 1].style, names) } },
  };
  element.plot?.destroy();
  Object.assign(element, { shape, plot: new uPlot(options, data, element) });
}

/** Release the plots of a page that is no longer shown. uPlot keeps each until it is destroyed. */
addEventListener("hashchange", () => setTimeout(() => {
  for (const old of uPlot.sync("page").plots) if (!old.root.isConnected) old.destroy();
})); // prettier-ignore
