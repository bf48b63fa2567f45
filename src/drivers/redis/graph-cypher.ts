/** Values of a graph as Cypher: decoded from the compact answers of FalkorDB, written so that it reads them again. */
import { HoldfastError } from '../../core/errors.ts'

/** A value in a compact FalkorDB reply: its type code and its data. */
export type GraphReplyCell = readonly [type: string, value: unknown]

const NULL = '1'
const STRING = '2'
const MAP = '10'

export function toCypherLiteral([type, value]: GraphReplyCell): string {
  const write = WRITERS[type]
  if (write) return write(value)
  throw new HoldfastError('SOURCE_UNFIT', `Cannot export a graph: Cypher cannot write its values of type ${type}`, {
    object: type,
    next: 'set graphs.export to false: the RDB file has the graph anyway',
  })
}

const WRITERS: Readonly<Record<string, (value: unknown) => string>> = {
  [NULL]: () => 'null',
  [STRING]: (value) => quoteString(String(value)),
  '3': (value) => (value === '-9223372036854775808' ? '(-9223372036854775807 - 1)' : String(value)),
  '4': String,
  '5': (value) => formatDouble(String(value)),
  '6': (value) => `[${(value as GraphReplyCell[]).map(toCypherLiteral).join(', ')}]`,
  [MAP]: (value) =>
    `{${getMapEntries(value)
      .map(([name, cell]) => `${quoteName(name)}: ${toCypherLiteral(cell)}`)
      .join(', ')}}`,
  '11': (value) => {
    const [latitude, longitude] = (value as string[]).map((part) => formatDouble(String(part)))
    return `point({latitude: ${latitude}, longitude: ${longitude}})`
  },
  '12': (value) => `vecf32([${(value as string[]).map((part) => formatDouble(String(part))).join(', ')}])`,
  '13': (value) => `localdatetime({${dateFields(value)}, ${timeFields(value)}})`,
  '14': (value) => `date({${dateFields(value)}})`,
  '15': (value) => `localtime({${timeFields(value)}})`,
  '16': (value) => `duration({seconds: ${value}})`,
}

/** Returns the entries of a map in a reply, sorted by name. */
export function getMapEntries(value: unknown): [string, GraphReplyCell][] {
  const flat = value as unknown[]
  return flat
    .flatMap((name, index) => (index % 2 === 0 ? [[String(name), flat[index + 1] as GraphReplyCell] as [string, GraphReplyCell]] : []))
    .sort(byName)
}

export const byName = ([a]: readonly [string, unknown], [b]: readonly [string, unknown]): number => (a < b ? -1 : a > b ? 1 : 0)

/** Converts a reply value to plain JavaScript values, without type codes. */
export function toPlainValue([type, value]: GraphReplyCell): unknown {
  if (type === '6') return (value as GraphReplyCell[]).map(toPlainValue)
  return type === MAP
    ? Object.fromEntries(getMapEntries(value).map(([name, cell]) => [name, toPlainValue(cell)]))
    : type === NULL
      ? undefined
      : value
}

export const quoteString = (text: string): string =>
  `'${text.replaceAll('\\', '\\\\').replaceAll("'", "\\'").replaceAll('\n', '\\n').replaceAll('\r', '\\r').replaceAll('\t', '\\t')}'`

/**
 * Quotes a label, relationship type or property name.
 * @throws SOURCE_UNFIT if the name contains a backtick.
 */
export function quoteName(name: string): string {
  if (!name.includes('`')) return `\`${name}\``
  throw new HoldfastError('SOURCE_UNFIT', `Cannot export a graph: Cypher cannot write the name ${name}`, {
    object: name,
    next: 'rename it, or set graphs.export to false: the RDB file has the graph anyway',
  })
}

/** Formats a floating-point number so that Cypher does not parse it as an integer. */
function formatDouble(text: string): string {
  if (/nan/.test(text)) return '(0.0 / 0.0)'
  if (/inf/.test(text)) return text.startsWith('-') ? '(-1.0 / 0.0)' : '(1.0 / 0.0)'
  return /[.e]/.test(text) ? text : `${text}.0`
}

const dateFields = (seconds: unknown): string => {
  const at = new Date(Number(seconds) * 1000)
  return `year: ${at.getUTCFullYear()}, month: ${at.getUTCMonth() + 1}, day: ${at.getUTCDate()}`
}
const timeFields = (seconds: unknown): string => {
  const at = new Date(Number(seconds) * 1000)
  return `hour: ${at.getUTCHours()}, minute: ${at.getUTCMinutes()}, second: ${at.getUTCSeconds()}`
}
