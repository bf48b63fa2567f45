import type { Inventory, Manifest } from '../../core/records.ts'
import type { Client } from '../postgres-common/connect.ts'
import type { EventsConfig } from './config.ts'
import { columnAsText, quoteQualifiedName } from './names.ts'

/** Returns the lowest and highest watermark of each projector, which may have one watermark per world. */
export async function readWatermarks(client: Client, { watermarks }: EventsConfig): Promise<Inventory> {
  const { table, projector, sequence } = watermarks
  const { rows } = await client.query<{ projector: string; rows: string; least: string; most: string }>(
    `select ${columnAsText(projector)} as projector, count(*)::text as rows, format('%s', min(${quoteQualifiedName(sequence)})) as least, format('%s', max(${quoteQualifiedName(sequence)})) as most
     from ${quoteQualifiedName(table)} group by 1 order by 1`,
  )
  return Object.fromEntries(rows.map((row) => [watermarkKey(row.projector), { rows: Number(row.rows), least: row.least, most: row.most }]))
}

const watermarkKey = (projector: string) => `watermark ${projector}`

/** Returns a projector's highest watermark at backup time, or undefined if it had none. */
export function readRecordedWatermark(manifest: Manifest, projector: string): bigint | undefined {
  const most = manifest.inventory?.[watermarkKey(projector)]?.['most']
  return most === undefined ? undefined : BigInt(most)
}
