/** Checks free disk space on a PostgreSQL server. The server runs `df` itself, because it may be on another machine. */
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { type Client, queryColumn, queryRow } from '../connection/client.ts'
import { NO_EVENT_TRIGGERS } from '../connection/session-settings.ts'

interface SpaceRequirement {
  /** Path of the tablespace, relative to the data directory. */
  folder: string
  name: string
  bytes: number
}

/**
 * Checks that the server has space for a second copy of the database plus 10 %, and for the WAL of its load.
 * Relations in other tablespaces count against the disks of those tablespaces.
 *
 * @throws SPACE_SHORT if a disk is too small, or if the role lacks `pg_execute_server_program`.
 */
export async function requireServerSpace(client: Client, databaseBytes: number): Promise<void> {
  const { dataDir, maxWal, canRunDf } = await queryRow<{ dataDir: string; maxWal: string; canRunDf: boolean }>(
    client,
    `select current_setting('data_directory') as "dataDir", pg_size_bytes(current_setting('max_wal_size')) as "maxWal",
       pg_has_role('pg_execute_server_program', 'usage') as "canRunDf"`,
  )
  if (!canRunDf) {
    throw errors.spaceShort(`Cannot read the free space of ${dataDir}`, {
      object: dataDir,
      next: 'grant pg_execute_server_program to the role of the source, or restore to a new instance',
    })
  }

  // A load logs each page once, and may log it again for hint bits. Checkpoints keep the WAL near `max_wal_size`.
  const walBytes = Math.min(Number(maxWal), 2 * Math.ceil(databaseBytes))
  const requirements = [
    ...(await listSpaceRequirements(client, databaseBytes)),
    { folder: 'pg_wal/', name: `${dataDir}/pg_wal`, bytes: walBytes },
  ]
  for (const onDisk of await groupByDisk(client, requirements)) {
    const need = onDisk.reduce((sum, { bytes }) => sum + bytes, 0)
    const short = onDisk.find(({ free }) => free < need)
    if (!short) continue
    throw errors.spaceShort(
      `Cannot restore in place: ${short.name} has ${formatBytes(short.free)} free, and the second copy of the database needs about ${formatBytes(need)}`,
      { object: short.name, details: { free: short.free, need } },
    )
  }
}

/**
 * Returns the path (`name`) and free bytes of the current database's tablespace. Requires a superuser. As a side
 * effect, the session's `session_replication_role` is reset to its default.
 */
export async function readTablespaceFreeSpace(client: Client): Promise<{ name: string; free: number } | undefined> {
  return (await groupByDisk(client, (await listSpaceRequirements(client, 0)).slice(0, 1)))[0]?.[0]
}

/**
 * Returns the bytes that a second copy of the database needs in each tablespace, plus 10%. The default tablespace comes
 * first. The sizes in other tablespaces are estimated from statistics, because measuring a relation would lock it.
 */
async function listSpaceRequirements(client: Client, databaseBytes: number): Promise<SpaceRequirement[]> {
  const { rows } = await client.query<SpaceRequirement>(
    `with elsewhere as (
       select reltablespace as space, sum(relpages::int8 * current_setting('block_size')::int8) as bytes
       from pg_class where reltablespace <> 0 and not relisshared group by 1),
     places as (
       select 1 as rank, dattablespace as space, greatest(0, $1::int8 - (select coalesce(sum(bytes), 0) from elsewhere)) as bytes
       from pg_database where datname = current_database()
       union all select 2, space, bytes from elsewhere)
     select case space when 1663 then '.' else 'pg_tblspc/' || space || '/' end as folder,
       case space when 1663 then current_setting('data_directory') else pg_tablespace_location(space) end as name, ceil(bytes * 1.1)::float8 as bytes
     from places order by rank`,
    [Math.ceil(databaseBytes)],
  )
  return rows
}

/**
 * Measures the free disk space for each space requirement, and groups the requirements by mount point. Paths are
 * relative to the data directory, where `COPY FROM PROGRAM` runs `df`.
 */
async function groupByDisk(
  client: Client,
  requirements: readonly SpaceRequirement[],
): Promise<(SpaceRequirement & { free: number })[][]> {
  await client.query(`${NO_EVENT_TRIGGERS}; begin read write`)
  try {
    await client.query('create temporary table holdfast_space (line text) on commit drop')
    const folders = requirements.map(({ folder }) => folder).join(' ')
    await client.query(`copy holdfast_space from program 'LC_ALL=C df -Pk ${folders} | tail -n +2'`)
    const lines = await queryColumn(client, 'select line from holdfast_space')
    const found = requirements.map((requirement, index) => {
      const [, , , free, , ...disk] = lines[index]?.trim().split(/\s+/) ?? []
      return { ...requirement, free: Number(free) * 1024, disk: disk.join(' ') }
    })
    return [...Map.groupBy(found, ({ disk }) => disk).values()]
  } finally {
    await client.query('rollback; reset session_replication_role')
  }
}
