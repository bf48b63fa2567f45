/** The MusicBrainz database, as mbslave creates it for a mirror, with the test data of that package. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type Application, DATABASE, type Deployment, runProgram } from '../application.ts'
import { fromPyPI } from '../install.ts'

const VERSION = '28.0.0'

const ADD_ARTIST =
  "insert into artist (gid, name, sort_name, comment) values (gen_random_uuid(), 'New Artist', 'Artist, New', now());"

/** Uses a sequence, the ICU collation, a view and the text search configuration. */
const CHECK = `${ADD_ARTIST}
select count(*) from cover_art_archive.index_listing;
do $$ begin
  assert (select count(*) from artist where to_tsvector('mb_simple', name) @@ plainto_tsquery('mb_simple', 'Néw Ártist')) = 2;
  assert 'Track 9' < 'Track 10' collate musicbrainz;
end $$;`

function runMbslave(deployment: Deployment, ...args: string[]): Promise<string> {
  return runProgram(deployment, ['mbslave', ...args], { MBSLAVE_DB_DB: DATABASE, MBSLAVE_DB_USER: deployment.role })
}

async function runSql(deployment: Deployment, sql: string): Promise<void> {
  const file = join(deployment.dir, 'script.sql')
  await writeFile(file, `\\set ON_ERROR_STOP 1\n${sql}\n`)
  await runMbslave(deployment, 'psql', '-f', file)
}

export const musicbrainz: Application = {
  name: 'musicbrainz',
  title: `MusicBrainz (mbslave ${VERSION})`,
  // The declared dependency psycopg2 would need a compiler.
  install: fromPyPI(`mbslave==${VERSION}`, '--no-deps', 'psycopg2-binary==2.9.13', 'six==1.17.0'),
  async create(deployment) {
    await runMbslave(deployment, 'init', '--empty')
    for (const file of ['InsertTestData.sql', 'SetSequences.sql']) await runMbslave(deployment, 'psql', '-f', file)
  },
  change: (deployment) => runSql(deployment, ADD_ARTIST),
  check: {
    description: 'adds and searches artists with `mbslave psql`',
    run: (deployment) => runSql(deployment, CHECK),
  },
}
