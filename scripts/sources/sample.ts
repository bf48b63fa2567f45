/** The interface of a sample source: a populated system that the quickstart and the end-to-end driver tests use. */

export interface SampleSource {
  /** The name of the backup driver for this source, like `redis`. */
  driver: string
  /** The source's entry in holdfast.yaml, without `repository`. Secrets are references to the variables in `env`. */
  config: Record<string, unknown>
  env: Record<string, string>
  /** Returns a deterministic text form of all contents, with digests in place of large values. */
  contents(): Promise<string>
  /** Modifies and adds data, as normal use would. */
  change(): Promise<void>
  /** Simulates accidental data loss. The server keeps running if a restore needs it. */
  destroy(): Promise<void>
  /** Lists resources that Holdfast left on the system: snapshots, temporary names, locks and connections. */
  leftovers(): Promise<string[]>
  close(): Promise<void>
}

/** Starts the system and fills it with data. `dir` must exist and belong to this sample alone. */
export type OpenSample = (dir: string) => Promise<SampleSource>
