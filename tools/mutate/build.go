package main

import (
	"context"
	"encoding/json"
	"fmt"
	"go/build"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
)

// code holds the non-test source files of the packages under mutation testing, and all their possible mutants.
type code struct {
	packages []*build.Package
	sources  map[string][]byte // by the file's path
	mutants  []mutant
}

// load reads the Go packages in dirs, and lists all mutants (small deliberate code changes) that can be made in them.
func load(dirs []string) (*code, error) {
	c := &code{sources: map[string][]byte{}}
	for _, dir := range dirs {
		p, err := build.ImportDir(dir, 0)
		if err != nil {
			return nil, fmt.Errorf("read the package in %s: %w", dir, err)
		}
		c.packages = append(c.packages, p)
		for _, name := range p.GoFiles {
			path := filepath.Join(dir, name)
			if c.sources[path] != nil {
				return nil, fmt.Errorf("%s is given twice", dir)
			}
			c.sources[path], err = os.ReadFile(path)
			if err != nil {
				return nil, err
			}
			mutants, err := findMutants(path, c.sources[path])
			if err != nil {
				return nil, err
			}
			c.mutants = append(c.mutants, mutants...)
		}
	}
	return c, nil
}

// writeOverlay writes mutated copies of the source files to the directory scratch. It returns the -overlay flag that
// makes the go command compile the copies instead of the originals.
func (c *code) writeOverlay(scratch string, mutants []mutant) (flag string, err error) {
	edits := map[string][]edit{}
	for _, m := range mutants {
		edits[m.file] = append(edits[m.file], m.edits...)
	}
	files := map[string][]byte{}
	for path := range edits {
		files[path] = applyEdits(c.sources[path], edits[path])
	}
	// Add the helper functions with which each package activates one mutant at run time.
	for _, p := range c.packages {
		files[filepath.Join(p.Dir, "mutant_switch.go")] = []byte("package " + p.Name + switchSource)
	}
	copies := map[string]string{}
	for path, source := range files {
		copies[path] = filepath.Join(scratch, hash(path)+"-"+filepath.Base(path))
		if err := os.WriteFile(copies[path], source, 0o600); err != nil {
			return "", err
		}
	}
	overlay, err := json.Marshal(map[string]any{"Replace": copies})
	if err != nil {
		return "", err
	}
	path := filepath.Join(scratch, "overlay.json")
	return "-overlay=" + path, os.WriteFile(path, overlay, 0o600)
}

// build compiles the packages' tests and the cluster simulator, with all mutants included but inactive. It returns the
// commands that may detect a mutant: one for each test function, followed by one for each simulator seed from 1 to
// seeds.
func (c *code) build(ctx context.Context, scratch string, mutants []mutant, seeds int) ([]*check, error) {
	overlay, err := c.writeOverlay(scratch, mutants)
	if err != nil {
		return nil, fmt.Errorf("write the mutants: %w", err)
	}
	var checks []*check
	for _, p := range c.packages {
		if len(p.TestGoFiles)+len(p.XTestGoFiles) == 0 {
			continue
		}
		binary := filepath.Join(scratch, hash(p.Dir)+".test")
		if _, err := output(ctx, ".", "go", "test", overlay, "-vet=off", "-c", "-o", binary, "./"+p.Dir); err != nil {
			return nil, err
		}
		names, err := output(ctx, p.Dir, binary, "-test.list=^(Test|Fuzz|Example)")
		if err != nil {
			return nil, err
		}
		for name := range strings.FieldsSeq(names) {
			command := []string{binary, "-test.failfast", "-test.run=^" + name + "$"}
			checks = append(checks, &check{name: p.Name + "." + name, dir: p.Dir, command: command})
		}
	}
	if seeds == 0 {
		return checks, nil
	}
	simulator := filepath.Join(scratch, "sim")
	if _, err := output(ctx, ".", "go", "build", overlay, "-o", simulator, "./tools/sim"); err != nil {
		return nil, err
	}
	for i := range seeds {
		seed := strconv.Itoa(i + 1)
		checks = append(checks, &check{
			name:      "seed " + seed,
			command:   []string{simulator, "--seed", seed},
			simulated: true,
		})
	}
	return checks, nil
}

// output runs a program in dir, and returns its standard output.
func output(ctx context.Context, dir, program string, args ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = dir
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", cmd, err, &stderr)
	}
	return string(stdout), nil
}
