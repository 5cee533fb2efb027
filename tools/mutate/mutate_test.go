package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const example = `package example

func count(values []int, limit int) (n int) {
	const debug = 1 < 2
	if planted.Bug("ignored") {
		n++
	}
	for _, v := range values {
		if v >= limit {
			planted.Rare("ignored")
			return n
		}
		n++
	}
	panic("no value reaches the limit")
}

type switches struct{}

func (switches) Bug(string) bool { return false }
func (switches) Rare(string) {}

var planted switches
`

func TestMutantsCompileTogether(t *testing.T) {
	mutants, err := findMutants("example.go", []byte(example))
	require.NoError(t, err)
	var changes []string
	var edits []edit
	for _, m := range mutants {
		changes = append(changes, fmt.Sprint(m.line, " ", m.change))
		edits = append(edits, m.edits...)
	}
	require.Equal(t, []string{"13 drop: n++", "9 negate: v >= limit", "11 drop: return n", "9 use >: v >= limit"}, changes)

	source := string(applyEdits([]byte(example), edits))
	require.Contains(t, source,
		fmt.Sprintf(`if mutantActive(%q) != (mutantCompare(%q, v , ">=", limit)) {`, mutants[1].id, mutants[3].id))
	require.Equal(t, strings.Count(example, "\n"), strings.Count(source, "\n"))
	source += "func mutantActive(string) bool { return false }; func mutantCompare(string, int, string, int) bool { return false }"
	files := token.NewFileSet()
	tree, err := parser.ParseFile(files, "example.go", source, 0)
	require.NoError(t, err)
	_, err = new(types.Config).Check("example", files, []*ast.File{tree}, nil)
	require.NoError(t, err)
}

func TestSampleOutlastsOtherChanges(t *testing.T) {
	draw := func(before string, seed uint64) (ids []string) {
		mutants, err := findMutants("f.go", []byte("package p; func f() {"+before+strings.Repeat("n++\n", 100)+"}"))
		require.NoError(t, err)
		for _, m := range sample(mutants, 10, seed) {
			ids = append(ids, m.id)
		}
		require.Len(t, ids, 10)
		return ids
	}
	require.Equal(t, draw("", 1), draw("\nn := 0\n", 1))
	require.NotEqual(t, draw("", 1), draw("", 2))
}

func TestOutcomes(t *testing.T) {
	scratch := t.TempDir()
	script := func(reaches, kills string) []string {
		return []string{
			"sh",
			"-c",
			`if [ -n "$ZUE_MUTANT" ]; then [ "$ZUE_MUTANT" != $1 ]; else cd "$ZUE_MUTANTS_REACHED" && touch $0; fi`,
			reaches,
			kills,
		}
	}
	checks := []*check{{command: script("a b c", "a")}, {command: script("a b", "b"), simulated: true}}
	for _, c := range checks {
		require.NoError(t, c.calibrate(t.Context(), scratch))
	}
	for id, want := range map[string]outcome{"a": killedByTest, "b": killedBySeed, "c": survived, "d": notReached} {
		got, _, err := try(t.Context(), scratch, id, checks)
		require.NoError(t, err)
		require.Equal(t, want, got, id)
	}

	broken := check{command: []string{"false"}}
	require.ErrorIs(t, broken.calibrate(t.Context(), scratch), errFailed)
	endless := check{command: []string{"sleep", "3600"}}
	require.ErrorIs(t, endless.run(t.Context(), scratch, "ZUE_MUTANT=a", 10*time.Millisecond), errTimedOut)
}
