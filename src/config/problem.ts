/** Problems in a configuration file: their key paths, line numbers and spelling suggestions. */
export type ConfigPath = readonly (string | number)[]

export interface ConfigProblem {
  path: ConfigPath
  message: string
}

export interface LocatedProblem extends ConfigProblem {
  /** Line number in the file, starting at 1. */
  line: number
}

/** Formats a key path like `sources.orders.tables[0]`. */
export function formatConfigPath(path: ConfigPath): string {
  return path.reduce<string>((text, word) => (typeof word === 'number' ? `${text}[${word}]` : text ? `${text}.${word}` : word), '')
}
