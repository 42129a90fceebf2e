// Charts, drawn with uPlot. Their colours come from the style sheet and follow the theme.

import { number } from "./format.js";

/* global uPlot */

/** A chart spans at least this time, so that it has several time labels from its first sample on. */
const MIN_SECONDS = 30;

/** The usual time between two samples. */
const SAMPLE_SECONDS = 1;

const charts = new Set();

function style(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

/** Redraw all charts in the colours of the current theme. */
export function redrawAll() {
  for (const chart of charts) chart.rebuild();
}

/**
 * Repeat each late sample at the start of its interval. A rate or a latency covers all the time since the previous
 * sample, so a slope across a stall would show traffic that never was.
 * @param {Array[]} data - the times, followed by one array of values per series
 */
export function spanIntervals([times, ...series]) {
  const points = times.flatMap((at, index) => {
    const isLate = index > 0 && at - times[index - 1] > 2 * SAMPLE_SECONDS;
    return isLate ? [{ at: times[index - 1] + SAMPLE_SECONDS, index }, { at, index }] : [{ at, index }];
  });
  return [points.map(({ at }) => at), ...series.map((values) => points.map(({ index }) => values[index]))];
}

/** A time series chart with axes. */
export class Chart {
  /**
   * @param {string} id - the id of the container element
   * @param {Object[]} series - each has a label, the CSS variable of its colour, and optionally `fill`
   * @param {function(number): string} format - formats a value
   */
  constructor(id, series, format = number) {
    this.box = document.getElementById(id);
    this.series = series;
    this.format = format;
    this.data = [[], ...series.map(() => [])];
    this.plot = null;
    charts.add(this);
    new ResizeObserver(() => this.resize()).observe(this.box);
  }

  /** Draw the data: an array of times in seconds, followed by one array of values per series. */
  draw(data) {
    this.data = data;
    if (this.plot === null) this.rebuild();
    else this.plot.setData(data);
  }

  rebuild() {
    const width = this.box.clientWidth;
    if (!width) return;
    this.plot?.destroy();
    const axis = { stroke: style("--muted"), grid: { stroke: style("--line"), width: 1 }, ticks: { show: false }, font: "11px system-ui" };
    this.plot = new uPlot(
      {
        width,
        height: this.box.clientHeight,
        legend: { show: false },
        cursor: { y: false, drag: { x: false, y: false } },
        padding: [6, 26, 0, 0],
        scales: { x: { time: true, range: (_, min, max) => [Math.min(min, max - MIN_SECONDS), max] }, y: { range: (_, __, max) => [0, Math.max(max * 1.1, 1)] } },
        axes: [
          { ...axis, space: 62, size: 22, gap: 7, values: [[1, "{HH}:{mm}:{ss}", null, null, null, null, null, null, 1]] },
          { ...axis, space: 24, size: 52, values: (_, ticks) => ticks.map(this.format) },
        ],
        series: [
          {},
          ...this.series.map(({ label, colour, fill }) => ({
            label,
            stroke: style(colour),
            fill: fill ? style(`${colour}-fill`) : undefined,
            width: 1.5,
            points: { show: false },
          })),
        ],
      },
      this.data,
      this.box,
    );
  }

  resize() {
    // A chart in a hidden panel has no size, so it is first drawn when the panel appears.
    if (this.plot === null) this.rebuild();
    else this.plot.setSize({ width: this.box.clientWidth, height: this.box.clientHeight });
  }
}

/** A small line chart without axes. */
export class Sparkline {
  /** The length of the longest history so far. All sparklines span it, so they share one time scale. */
  static points = 0;

  constructor(box) {
    this.box = box;
    this.plot = null;
    this.values = [];
    charts.add(this);
  }

  /** Draw evenly spaced values, with the newest on the right. */
  draw(values) {
    this.values = values;
    Sparkline.points = Math.max(Sparkline.points, values.length);
    if (this.plot === null) this.rebuild();
    else this.plot.setData(this.data());
  }

  data() {
    return [this.values.map((_, index) => index - this.values.length + 1), this.values];
  }

  rebuild() {
    if (!this.box.isConnected) {
      charts.delete(this);
      return;
    }
    this.plot?.destroy();
    this.plot = new uPlot(
      {
        width: 72,
        height: 26,
        legend: { show: false },
        cursor: { show: false },
        select: { show: false },
        padding: [2, 0, 2, 0],
        axes: [{ show: false }, { show: false }],
        scales: { x: { time: false, range: () => [-Math.max(Sparkline.points - 1, 1), 0] }, y: { range: (_, __, max) => [0, Math.max(max, 1)] } },
        series: [{}, { stroke: style("--accent"), fill: style("--accent-fill"), width: 1.25, points: { show: false } }],
      },
      this.data(),
      this.box,
    );
  }
}
