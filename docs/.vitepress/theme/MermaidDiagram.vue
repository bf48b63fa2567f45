<!-- Renders a mermaid code block in the browser. `source` is URI-encoded. -->
<script setup lang="ts">
import { useData } from 'vitepress'
import { onMounted, ref, useId, watch } from 'vue'

const { source } = defineProps<{ source: string }>()
const { isDark } = useData()
const id = useId()
const svg = ref('')

async function render() {
  const { default: mermaid } = await import('mermaid')
  const theme = isDark.value ? 'dark' : 'neutral'
  mermaid.initialize({ startOnLoad: false, theme })
  svg.value = (await mermaid.render(`diagram-${id}-${theme}`, decodeURIComponent(source))).svg
}

onMounted(render)
watch(isDark, render)
</script>

<template>
  <div class="diagram" v-html="svg" />
</template>

<style scoped>
/* Mermaid measures its labels without the page's styles. */
.diagram :deep(p) {
  line-height: inherit;
}
</style>
