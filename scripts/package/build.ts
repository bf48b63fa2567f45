/**
 * Builds `dist`, the compiled code of a release. archive.ts runs this script. A clone does not use `dist`.
 *
 * All code is bundled, except for `EXTERNAL_LIBRARIES`. docs/releasing.md has the rules that code must follow
 * to work in the package.
 */
import { hash } from 'node:crypto'
import { existsSync, globSync, readFileSync } from 'node:fs'
import { readFile, rm, writeFile } from 'node:fs/promises'
import { basename, dirname, join, relative } from 'node:path'
import { build, type BuildOptions, type Plugin } from 'esbuild'
import { bundleWorkflows, prebuiltBundlePath } from '../../workers/workflow-bundle.ts'
import {
  ARCHITECTURES,
  type Architecture,
  EXTERNAL_LIBRARIES,
  getCompiledLibraryPath,
  LOCKED,
  listCopiedPackages,
  ROOT,
  SINGLE_FILE_LIBRARIES,
} from './libraries.ts'
import { createSbom } from './sbom.ts'

const DIST = join(ROOT, 'dist')

/** Not part of the package, which has prebuilt workflow bundles. */
const BUNDLE_PROGRAM = 'workers/bundle-program.ts'

const COMMON_OPTIONS = {
  absWorkingDir: ROOT,
  // All files are in one directory, so the same relative path leads from each of them to the root of the package.
  outdir: DIST,
  entryNames: '[name]',
  bundle: true,
  platform: 'node',
  target: 'node24',
  external: EXTERNAL_LIBRARIES,
  // Names are not minified, so that stack traces stay readable.
  minifyWhitespace: true,
  lineLimit: 200,
  legalComments: 'none',
  logLevel: 'error',
} satisfies BuildOptions

/** Defines, in an ES module, the `require` that bundled CommonJS code needs. */
const ESM_OPTIONS = {
  ...COMMON_OPTIONS,
  format: 'esm',
  banner: {
    js: "import { createRequire as __createRequire } from 'node:module'; const require = __createRequire(import.meta.url);",
  },
} satisfies BuildOptions

/**
 * Makes `import.meta` refer to the original location of each source file, next to which the package has the file's
 * assets. The URL of a `*-program.ts` file becomes the URL of the compiled program.
 */
const sourceLocations: Plugin = {
  name: 'source-locations',
  setup({ onLoad }) {
    onLoad({ filter: /\.ts$/ }, async ({ path }) => {
      const file = `require('node:path').join(require.resolve('../package.json'), '..', '${relative(ROOT, path).replace(/ts$/, 'js')}')`
      const meta = {
        filename: file,
        dirname: `require('node:path').dirname(${file})`,
        url: `require('node:url').pathToFileURL(${file}).href`,
        resolve: "((name) => require('node:url').pathToFileURL(require.resolve(name)).href)",
      }
      const contents = (await readFile(path, 'utf8'))
        .replace(/(?<=new URL\(')[^']*-program\.ts/g, (program) =>
          relative(dirname(path), join(DIST, `${basename(program, '.ts')}.js`)),
        )
        .replace(/import\.meta\.(url|filename|dirname|resolve)/g, (_, name: keyof typeof meta) => meta[name])
      return { contents, loader: 'ts' }
    })
  },
}

const bundleLoader: Plugin = {
  name: 'bundle-loader',
  setup({ onResolve }) {
    onResolve({ filter: /\/command-line\.ts$/ }, () => ({ path: join(import.meta.dirname, 'load-bundle.ts') }))
  },
}

/**
 * Leaves out the modules that only other commands import. Loading the complete bundle would take a fifth of the time of
 * the command.
 */
const backupOnly: Plugin = {
  name: 'backup-only',
  setup({ onResolve }) {
    onResolve(
      { filter: /\/(driver|services|worker-command|up|program|wal|pgbackrest|list-points|format-status)\.ts$/ },
      ({ path, kind }) => (kind === 'dynamic-import' ? { path, external: true } : undefined),
    )
  },
}

/** The folders of the packages that have code in `dist`, like `node_modules/fastify`. */
const bundledFolders = new Set<string>()

function addBundledFiles(files: readonly string[]): void {
  for (const folder of files.flatMap(
    (file) => /node_modules\/(.*node_modules\/)?(@[^/]+\/)?[^/]+/.exec(file)?.[0] ?? [],
  ))
    bundledFolders.add(folder)
}

async function bundle(options: BuildOptions): Promise<void> {
  addBundledFiles(Object.keys((await build({ ...options, metafile: true })).metafile.inputs))
}

await rm(DIST, { recursive: true, force: true })
const plugins = [sourceLocations]
// In CommonJS, a module that is loaded with `import()` and its dependencies are still loaded only when they are needed.
const commandLine = {
  ...COMMON_OPTIONS,
  entryPoints: ['workers/command-line.ts'],
  format: 'cjs',
  outExtension: { '.js': '.cjs' },
  // Without template literals the file is pure ASCII, which V8 reads faster and stores in half the memory.
  supported: { 'dynamic-import': false, 'template-literal': false },
  banner: { js: "'use strict';" },
} satisfies BuildOptions
await bundle({ ...commandLine, plugins })
await bundle({ ...commandLine, entryNames: 'backup', plugins: [backupOnly, ...plugins] })
const define = {
  BUNDLE_HASH: JSON.stringify(hash('sha256', await readFile(join(DIST, 'command-line.cjs'))).slice(0, 16)),
}
await bundle({ ...ESM_OPTIONS, entryPoints: ['workers/holdfast.ts'], define, plugins: [bundleLoader] })
const programs = globSync('{src,workers}/**/*-program.ts', { cwd: ROOT }).filter((file) => file !== BUNDLE_PROGRAM)
await bundle({ ...ESM_OPTIONS, entryPoints: programs, plugins })
for (const traced of [false, true]) {
  const code = await bundleWorkflows(undefined, undefined, traced)
  await writeFile(prebuiltBundlePath(traced), code)
  // webpack uses the path of each file as the key of its module.
  addBundledFiles(code.match(/(?<=^\/\*\*\*\/ ")[^"]+/gm) ?? [])
}
for (const name of SINGLE_FILE_LIBRARIES) await compileLibrary(name)
const copiedFolders = (Object.keys(ARCHITECTURES) as Architecture[]).flatMap(listCopiedPackages)
const folders = [...new Set([...bundledFolders, ...copiedFolders])].sort()
await writeFile(join(DIST, 'LICENSES.txt'), collectLicenses())
await writeFile(join(DIST, 'sbom.cdx.json'), await createSbom(ROOT, folders))

/** Compiles a library into one file. It shares only the other single files, such as the HTTP client. */
async function compileLibrary(name: string): Promise<void> {
  const external = SINGLE_FILE_LIBRARIES.filter(
    (other) => other !== name && !(`node_modules/${name}/node_modules/${other}` in LOCKED),
  )
  const stdin = { contents: `module.exports = require('${name}')`, resolveDir: ROOT }
  await bundle({
    ...COMMON_OPTIONS,
    outdir: undefined,
    outfile: getCompiledLibraryPath(name),
    stdin,
    format: 'cjs',
    external,
  })
}

/**
 * Returns the license texts of all packages. A native package for another processor has the license of the installed
 * one.
 */
function collectLicenses(): string {
  const sections = folders
    .filter((folder) => existsSync(join(ROOT, folder)))
    .map((folder) => {
      const { name, version, license } = JSON.parse(readFileSync(join(ROOT, folder, 'package.json'), 'utf8'))
      const files = globSync('{LICEN[CS]E,licen[cs]e,NOTICE}{,.*,-*}', { cwd: join(ROOT, folder) })
      return [
        `${name} ${version} (${license})`,
        ...files.map((file) => readFileSync(join(ROOT, folder, file), 'utf8')),
      ].join('\n\n')
    })
  return sections.join(`\n\n${'='.repeat(80)}\n\n`)
}
