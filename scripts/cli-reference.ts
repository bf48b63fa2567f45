/**
 * Generates docs/cli.md from the command definitions: `node scripts/cli-reference.ts`. A test checks that the file is
 * up to date.
 */
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { EXIT_MEANINGS } from '../src/cli/global-options-and-errors.ts'
import { createProgram } from '../src/cli/program.ts'
import { EXIT } from '../src/core/errors.ts'

type Command = ReturnType<typeof createProgram>['command']

/** Returns the expected content of docs/cli.md. */
export function renderCliReference(): string {
  const unused = async () => {}
  const { command: program } = createProgram({
    serve: unused,
    up: unused,
    openServices: () => {
      throw new Error('services are not available while the CLI reference is generated')
    },
  })
  const families = [...new Set(program.commands.map((command) => command.helpGroup()))]
  const exits = Object.entries(EXIT_MEANINGS).map(
    ([name, meaning]) => `| ${EXIT[name as keyof typeof EXIT]} | ${meaning} |`,
  )
  return `# holdfast

Generated from the command definitions by \`node scripts/cli-reference.ts\`. \`holdfast <command> --help\` prints the same text.

Commands that back up, restore or fail over start a Temporal workflow, and wait for it to finish. **Ctrl-C does not stop the run**: it prints the
command that does. You can start the same [workflows](workflows.md) from the Temporal UI.
At the prompt for a confirmation, Ctrl-C cancels the request.

Names, recovery points, tables and options are checked before a run starts, so a typo leaves no run and no audit record. If a repository does not answer
within three seconds, the run starts anyway, and checks them itself.

Progress is printed on stderr. With \`--json\`, stdout is one JSON document, and errors are printed as JSON on stderr:
\`{"error":{"code","message","next","object","exitCode"}}\`. [Error codes](errors.md) do not change. Each entry of \`warnings\` has a [stable \`id\`](../src/core/warnings.ts) and a \`message\`.

## Exit codes

| exit code | meaning |
| --- | --- |
${exits.join('\n')}

## Options of every command

${renderOptionsTable(program)}
${families.flatMap((family) => [`## ${family.replace(/:$/, '')}\n`, ...program.commands.filter((member) => member.helpGroup() === family).flatMap((member) => renderSections(member))]).join('\n')}`
}

/** Renders the Markdown section of a command. A command with subcommands gets one section per subcommand instead. */
const renderSections = (command: Command, prefix = 'holdfast'): string[] => {
  const name = `${prefix} ${command.name()}`
  return command.commands.length === 0
    ? [renderSection(command, name)]
    : command.commands.flatMap((inner) => renderSections(inner, name))
}

function renderSection(command: Command, name: string): string {
  return `### ${name}

\`${name} ${command.usage()}\`

${escapeMarkdown(command.description())}
${command.options.length > 0 ? `\n${renderOptionsTable(command)}` : ''}`
}

function renderOptionsTable(command: Command): string {
  const rows = command.options
    .filter(({ hidden }) => !hidden)
    .map(({ flags, description, argChoices, defaultValue, defaultValueDescription, mandatory }) => {
      const defaultText = mandatory
        ? 'required'
        : (defaultValueDescription ?? (defaultValue ? `\`${defaultValue}\`` : ''))
      return `| ${inlineCode(flags)} | ${defaultText} | ${escapeMarkdown([description, argChoices?.join(', ')].filter(Boolean).join(': '))} |\n`
    })
  return `| option | default | meaning |\n| --- | --- | --- |\n${rows.join('')}`
}

const inlineCode = (text: string): string => `\`${text.replaceAll('|', '\\|')}\``
const escapeMarkdown = (text: string): string => text.replaceAll('|', '\\|').replaceAll('<', '&lt;')

if (import.meta.main) writeFileSync(join(import.meta.dirname, '..', 'docs', 'cli.md'), renderCliReference())
