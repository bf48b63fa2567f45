/** Generates docs/cli.md from the command definitions: `node scripts/cli-reference.ts`. A test checks that the file is up to date. */
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { createProgram, EXIT_MEANINGS } from '../src/cli/program.ts'
import { EXIT } from '../src/core/errors.ts'

type Command = ReturnType<typeof createProgram>['command']

/** Returns the expected content of docs/cli.md. */
export function cliPage(): string {
  const unused = async () => {}
  const { command: program } = createProgram({
    serve: unused,
    dev: unused,
    openServices: () => {
      throw new Error('the page opens nothing')
    },
  })
  const families = [...new Set(program.commands.map((command) => command.helpGroup()))]
  const exits = Object.entries(EXIT_MEANINGS).map(([name, meaning]) => `| ${EXIT[name as keyof typeof EXIT]} | ${meaning} |`)
  return `# holdfast

Written by \`node scripts/cli-reference.ts\` from the program itself. \`holdfast <command> --help\` says the same.

Commands that back up, restore or fail over start a Temporal workflow, and wait for its end. **Ctrl-C does not stop the run**: it prints the
command that does. You can start the same [workflows](workflows.md) from the Temporal UI.

Progress is printed on stderr. With \`--json\`, stdout is one JSON document, and an error is one on stderr:
\`{"error":{"code","message","next","object","exitCode"}}\`. [Error codes](errors.md) do not change.

## Exit codes

| exit code | meaning |
| --- | --- |
${exits.join('\n')}

## Options of every command

${optionsTable(program)}
${families.flatMap((family) => [`## ${family.replace(/:$/, '')}\n`, ...program.commands.filter((one) => one.helpGroup() === family).flatMap((one) => sections(one))]).join('\n')}`
}

/** Renders one section per command, or one per subcommand if it has any. */
const sections = (command: Command, before = 'holdfast'): string[] => {
  const name = `${before} ${command.name()}`
  return command.commands.length === 0 ? [section(command, name)] : command.commands.flatMap((inner) => sections(inner, name))
}

function section(command: Command, name: string): string {
  return `### ${name}

\`${name} ${command.usage()}\`

${escaped(command.description())}
${command.options.length > 0 ? `\n${optionsTable(command)}` : ''}`
}

function optionsTable(command: Command): string {
  const rows = command.options
    .filter(({ hidden }) => !hidden)
    .map(({ flags, description, argChoices, defaultValue, defaultValueDescription, mandatory }) => {
      const standing = mandatory ? 'needed' : (defaultValueDescription ?? (defaultValue ? `\`${defaultValue}\`` : ''))
      return `| ${code(flags)} | ${standing} | ${escaped([description, argChoices?.join(', ')].filter(Boolean).join(': '))} |\n`
    })
  return `| option | default | meaning |\n| --- | --- | --- |\n${rows.join('')}`
}

const code = (text: string): string => `\`${text.replaceAll('|', '\\|')}\``
const escaped = (text: string): string => text.replaceAll('|', '\\|').replaceAll('<', '&lt;')

if (import.meta.main) writeFileSync(join(import.meta.dirname, '..', 'docs', 'cli.md'), cliPage())
