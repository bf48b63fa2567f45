// Draws the element <holdfast-plot> with uPlot. As a custom element, a plot is also drawn if a live update inserts it.
const HEIGHT = 200
const COLOURS = ['--accent', '--series-2', '--series-3', '--warn', '--quiet']
const DAY_SECONDS = 86_400
const UNITS = {
  bytes: { TB: 1e12, GB: 1e9, MB: 1e6, kB: 1e3, B: 1 },
  seconds: { h: 3600, min: 60, s: 1 },
}
// The distances between the ticks of a duration axis, in seconds.
const DURATION_STEPS = [
  0.01,
  0.05,
  0.1,
  0.5,
  1,
  2,
  5,
  10,
  30,
  60,
  120,
  300,
  600,
  1800,
  3600,
  7200,
  21_600,
  DAY_SECONDS,
  7 * DAY_SECONDS,
]
const darkMode = matchMedia('(prefers-color-scheme: dark)')

function formatValue(value, unit) {
  if (unit === 'rows') return value.toLocaleString('en')
  const units = Object.entries(UNITS[unit])
  const [name, size] = units.find(([, size]) => value >= size) ?? units.at(-1)
  return `${Number((value / size).toPrecision(3))} ${name}`
}

function buildOptions(element, { unit, timeZone, series }) {
  const style = getComputedStyle(element)
  const colour = (name) => style.getPropertyValue(name)
  const date = { day: 'numeric', month: 'short' }
  const time = { hour: '2-digit', minute: '2-digit' }
  const formatTime = (seconds, parts) => new Date(seconds * 1000).toLocaleString('en-GB', { ...parts, timeZone })
  const formatTick = (seconds, step) => {
    if (step >= 28 * DAY_SECONDS) return formatTime(seconds, { month: 'short', year: 'numeric' })
    if (step < 60) return formatTime(seconds, { timeStyle: 'medium' })
    return formatTime(seconds, step >= DAY_SECONDS || formatTime(seconds, time) === '00:00' ? date : time)
  }
  const axis = {
    stroke: colour('--quiet'),
    font: `12px ${style.fontFamily}`,
    grid: { stroke: colour('--line'), width: 1 },
    ticks: { show: false },
  }
  return {
    width: element.clientWidth,
    height: HEIGHT,
    tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), timeZone),
    // By default, the legend would show the nearest value of every series, even one from another day.
    cursor: { y: false, dataIdx: (_plot, _series, index) => index },
    scales: { y: { range: (_plot, _min, max) => [0, max * 1.1 || 1] } },
    axes: [
      {
        ...axis,
        size: 32,
        gap: 10,
        space: 70,
        values: (_plot, ticks, _axis, _space, step) => ticks.map((tick) => formatTick(tick, step)),
      },
      {
        ...axis,
        size: unit === 'rows' ? 90 : 60,
        ...(unit === 'seconds' && { incrs: DURATION_STEPS }),
        values: (_plot, ticks) => ticks.map((tick) => formatValue(tick, unit)),
      },
    ],
    series: [
      {
        label: 'Time',
        value: (_plot, seconds) =>
          seconds == null ? '' : formatTime(seconds, { ...date, ...time, timeZoneName: 'short' }),
      },
      ...series.map(({ label, data: [times] }, index) => {
        const stroke = colour(COLOURS[index % COLOURS.length])
        const value = (_plot, amount) => (amount == null ? '' : formatValue(amount, unit))
        return {
          label,
          stroke,
          width: 2,
          spanGaps: true,
          points: { show: times.length <= 30, size: 6, fill: stroke },
          value,
        }
      }),
    ],
  }
}

class Plot extends HTMLElement {
  #plot
  #observer = new ResizeObserver(() => this.#plot.setSize({ width: this.clientWidth, height: HEIGHT }))

  #draw = () => {
    const input = JSON.parse(this.dataset.plot)
    this.#plot?.destroy()
    this.replaceChildren()
    this.#plot = new uPlot(buildOptions(this, input), uPlot.join(input.series.map(({ data }) => data)), this)
  }

  connectedCallback() {
    this.#draw()
    this.#observer.observe(this)
    darkMode.addEventListener('change', this.#draw)
  }

  disconnectedCallback() {
    darkMode.removeEventListener('change', this.#draw)
    this.#observer.disconnect()
    this.#plot.destroy()
  }
}
customElements.define('holdfast-plot', Plot)
