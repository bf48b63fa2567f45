/** Shared helpers for event store tests. */
import { LENSES } from '../../scripts/sources/event-store.ts'
import { POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import { logicalSource, type LogicalSourceConfig } from '../../src/postgres/dump-config.ts'
import { withClient } from './session.ts'

/** Returns the configuration of an event store. `lenses` and `baseline` go into its section `events`. */
export function eventsConfig({
  lenses = LENSES,
  baseline,
  ...more
}: Record<string, unknown> = {}): LogicalSourceConfig {
  const source = { driver: 'postgres-logical', connection: '${env:UNUSED}', repository: 'hot', binDir: POSTGRES_BIN }
  return logicalSource.parse({ ...source, events: { lenses, baseline }, ...more })
}

export async function askSql(connection: string, sql: string): Promise<Record<string, unknown>[]> {
  return withClient(connection, {}, async (client) => {
    const result = (await client.query(sql)) as unknown as
      | { rows: Record<string, unknown>[] }
      | { rows: Record<string, unknown>[] }[]
    return (Array.isArray(result) ? result.at(-1) : result)?.rows ?? []
  })
}
