// Maps times to positions between 0 and 1. It is linear, except that a long wait gets a fixed, narrow width.

const WAIT_WIDTH = 0.08
const MAX_WAITS_WIDTH = 0.4 // of all compressed waits together
const MIN_WAIT_MS = 2000
const MIN_WAIT_SHARE = 0.25 // of the time in which something ran

// The periods between `from` and `to` that none of the `busy` ones covers. A period is [start, end].
function idlePeriods(from, to, busy) {
  const idle = []
  let end = from
  for (const period of [...busy, [to, to]].sort((a, b) => a[0] - b[0])) {
    if (period[0] > end && end < to) idle.push([end, Math.min(period[0], to)])
    end = Math.max(end, period[1])
  }
  return idle
}

const total = (periods) => periods.reduce((sum, [start, end]) => sum + end - start, 0)

// busy: the periods in which something ran. One of length 0 splits a wait in two.
// -> { x(time), segments: [{ start, end, left, width, isCompressed }] }, with the segments in order and without gaps
export function timeScale(from, to, busy) {
  const length = Math.max(1, to - from)
  const idle = idlePeriods(from, to, busy)
  const least = Math.max(MIN_WAIT_MS, MIN_WAIT_SHARE * (length - total(idle)))
  const hasWork = total(idle) < to - from // otherwise only waits are left to show
  const waits = hasWork ? idle.filter(([start, end]) => end - start > least) : []
  const waitWidth = Math.min(WAIT_WIDTH, MAX_WAITS_WIDTH / waits.length)
  const perMs = (1 - waits.length * waitWidth) / (length - total(waits))
  const times = [from, ...waits.flat(), from + length]
  let left = 0
  const segments = times.slice(1).map((end, n) => {
    const [start, isCompressed] = [times[n], n % 2 === 1]
    const width = isCompressed ? waitWidth : (end - start) * perMs
    left += width
    return { start, end, left: left - width, width, isCompressed }
  }).filter(({ width }) => width > 0)
  const x = (time) => {
    const segment = segments.find(({ end }) => time <= end) ?? segments.at(-1)
    return segment.left
      + segment.width * Math.max(0, Math.min(1, (time - segment.start) / (segment.end - segment.start)))
  }
  return { x, segments }
}
