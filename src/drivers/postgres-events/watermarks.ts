import type { Inventory, Manifest } from '../../core/records.ts'
import type { Client } from '../postgres-common/connect.ts'
import type { EventsConfig } from './config.ts'
import { asText, quoted } from './names.ts'

/** Returns the lowest and highest watermark of each projector, which may have one watermark per world. */
export async function watermarksOf(client: Client, { watermarks }: EventsConfig): Promise<Inventory> {
  const { table, projector, sequence } = watermarks
  const { rows } = await client.query<{ projector: string; rows: string; least: string; most: string }>(
    `select ${asText(projector)} as projector, count(*)::text as rows, format('%s', min(${quoted(sequence)})) as least, format('%s', max(${quoted(sequence)})) as most
     from ${quoted(table)} group by 1 order by 1`,
  )
  return Object.fromEntries(rows.map((row) => [keyOf(row.projector), { rows: Number(row.rows), least: row.least, most: row.most }]))
}

const keyOf = (projector: string) => `watermark ${projector}`

/** Returns a projector's highest watermark at backup time, or undefined if it had none. */
export function recordedWatermark(manifest: Manifest, projector: string): bigint | undefined {
  const most = manifest.inventory?.[keyOf(projector)]?.['most']
  return most === undefined ? undefined : BigInt(most)
}
