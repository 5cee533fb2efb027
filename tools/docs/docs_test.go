// Package docs checks the links and the index of the pages, the plurals in messages, and the names that files repeat.
// It needs the whole tree, so "go test" runs it, and Bazel does not.
package docs

import (
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	root           = "../.."
	index          = "docs/README.md"
	internalsIndex = "docs/internals/README.md"
)

var (
	codeBlock  = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	codeSpan   = regexp.MustCompile("`[^`\n]*`")
	heading    = regexp.MustCompile(`(?m)^#+ +(.*)$`)
	notInSlug  = regexp.MustCompile(`\]\([^)]*\)|[^\pL\pN _-]`)
	linkTarget = regexp.MustCompile(`(?m)(?:\]\(|^\[[^\]]+\]: +|\b(?:src|srcset|href)=")([^\s)"]+)`)
	url        = regexp.MustCompile(`\b(?:\w+://|mailto:)\S+`)
	pagePath   = regexp.MustCompile(`\bdocs/[\w/-]+\.md(?:#[\w-]+)?`)
)

// tracked returns the paths of the files that git tracks.
func tracked(t *testing.T) []string {
	out, err := exec.Command("git", "-c", "safe.directory=*", "-C", root, "ls-files", "-z").Output()
	require.NoError(t, err, "git ls-files")
	return strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
}

// pages returns the paths of the pages in docs/ and in its subdirectories.
func pages(t *testing.T) (names []string) {
	for _, pattern := range []string{"/docs/*.md", "/docs/*/*.md"} {
		found, err := filepath.Glob(root + pattern)
		require.NoError(t, err)
		require.NotEmpty(t, found)
		for _, name := range found {
			names = append(names, strings.TrimPrefix(name, root+"/"))
		}
	}
	return names
}

func read(t *testing.T, name string) string {
	text, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	return string(text)
}

// links returns the targets of the relative links in a page, as paths from the root with their anchors.
func links(t *testing.T, page string) (targets []string) {
	text := codeSpan.ReplaceAllString(codeBlock.ReplaceAllString(read(t, page), ""), "")
	for _, match := range linkTarget.FindAllStringSubmatch(text, -1) {
		switch target := match[1]; {
		case url.MatchString(target):
		case strings.HasPrefix(target, "#"):
			targets = append(targets, page+target)
		default:
			targets = append(targets, path.Join(path.Dir(page), target))
		}
	}
	return targets
}

// anchors returns the anchors that GitHub gives the headings of a page.
func anchors(t *testing.T, page string) (all []string) {
	seen := map[string]int{}
	for _, match := range heading.FindAllStringSubmatch(codeBlock.ReplaceAllString(read(t, page), ""), -1) {
		slug := strings.ReplaceAll(notInSlug.ReplaceAllString(strings.ToLower(match[1]), ""), " ", "-")
		anchor := slug
		if seen[slug] > 0 {
			anchor = fmt.Sprintf("%s-%d", slug, seen[slug])
		}
		seen[slug]++
		all = append(all, anchor)
	}
	return all
}

// checkTarget fails if the file or the heading that source refers to does not exist.
func checkTarget(t *testing.T, source, target string) {
	t.Helper()
	name, anchor, _ := strings.Cut(target, "#")
	if _, err := os.Stat(filepath.Join(root, name)); err != nil {
		t.Errorf("%s refers to %s: no such file", source, target)
		return
	}
	if anchor != "" && path.Ext(name) == ".md" && !slices.Contains(anchors(t, name), anchor) {
		t.Errorf("%s refers to %s: no such heading", source, target)
	}
}

func TestLinks(t *testing.T) {
	for _, name := range tracked(t) {
		if path.Ext(name) != ".md" {
			continue
		}
		for _, target := range links(t, name) {
			checkTarget(t, name, target)
		}
	}
}

// Comments, messages, scripts and BUILD files name pages by their paths from the root.
func TestPathsInCode(t *testing.T) {
	for _, name := range tracked(t) {
		if path.Ext(name) == ".md" {
			continue
		}
		for line := range strings.Lines(read(t, name)) {
			if !strings.Contains(line, "docs/") {
				continue
			}
			for _, target := range pagePath.FindAllString(url.ReplaceAllString(line, ""), -1) {
				checkTarget(t, name, target)
			}
		}
	}
}

func TestIndex(t *testing.T) {
	listed := append(links(t, index), links(t, internalsIndex)...)
	for _, page := range pages(t) {
		if page != index && !slices.Contains(listed, page) {
			t.Errorf("%s is missing from %s and %s", page, index, internalsIndex)
		}
	}
}
