/** Problems in a configuration file: their key paths, line numbers and spelling suggestions. */
export type Path = readonly (string | number)[]

export interface Problem {
  path: Path
  message: string
}

export interface PlacedProblem extends Problem {
  /** Line number in the file, starting at 1. */
  line: number
}

/** Formats a key path like `sources.orders.tables[0]`. */
export function pathText(path: Path): string {
  return path.reduce<string>((text, word) => (typeof word === 'number' ? `${text}[${word}]` : text ? `${text}.${word}` : word), '')
}
