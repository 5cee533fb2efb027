package main

import (
	"archive/zip"
	"bytes"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"

	"golang.org/x/mod/modfile"
	"golang.org/x/mod/module"
	"golang.org/x/mod/sumdb/dirhash"
	modzip "golang.org/x/mod/zip"
)

// library is one of Zue's modules besides the root, in the version that the root requires.
type library struct {
	module module.Version
	dir    string // such as "storage"
}

// readModule parses the go.mod in a directory of the repository.
func (r repository) readModule(dir string) (*modfile.File, error) {
	name := path.Join(dir, "go.mod")
	text, err := r.read(name)
	if err != nil {
		return nil, err
	}
	return modfile.Parse(name, text, nil)
}

func (r repository) readLibraries() ([]library, error) {
	root, err := r.readModule(".")
	if err != nil {
		return nil, err
	}
	var libraries []library
	for _, required := range root.Require {
		if dir, own := strings.CutPrefix(required.Mod.Path, root.Module.Mod.Path+"/"); own {
			libraries = append(libraries, library{required.Mod, dir})
		}
	}
	return libraries, nil
}

// rewriter computes the files that differ in the release commit, without changing the work tree.
type rewriter struct {
	*source
	libraries []library
	changes   map[string][]byte // the new contents, by path in the repository
	sums      map[string]string // the two go.sum lines of each library that has been rewritten, by its directory
}

// withoutReplacements returns the files that differ in the release commit: each go.mod loses its replace lines, and
// each go.sum gains the checksums of the libraries. go.work replaces them, so that the commit builds without tags.
func (s *source) withoutReplacements(earlier []release) (map[string][]byte, error) {
	libraries, err := s.readLibraries()
	if err != nil {
		return nil, err
	}
	w := &rewriter{source: s, libraries: libraries, changes: map[string][]byte{}, sums: map[string]string{}}
	if err := w.rewrite("."); err != nil {
		return nil, err
	}
	// Nothing needs the checksum of the root, but the go command must accept its files.
	if _, err := w.moduleFiles("."); err != nil {
		return nil, err
	}
	work, err := s.read("go.work")
	if err != nil {
		return nil, err
	}
	work = append(work, "\n// These versions get their tags only after this commit has been tested.\n"...)
	for _, l := range libraries {
		if err := w.checkUnchanged(l, earlier); err != nil {
			return nil, err
		}
		work = fmt.Appendf(work, "replace %s %s => ./%s\n", l.module.Path, l.module.Version, l.dir)
	}
	w.changes["go.work"] = work
	return w.changes, nil
}

// rewrite rewrites the go.mod and the go.sum in a directory. The checksum of a library covers these two files, so it
// first rewrites the libraries that the module requires.
func (w *rewriter) rewrite(dir string) error {
	mod, err := w.readModule(dir)
	if err != nil {
		return err
	}
	var added string
	for _, required := range mod.Require {
		i := slices.IndexFunc(w.libraries, func(l library) bool { return l.module.Path == required.Mod.Path })
		if i < 0 {
			continue
		}
		l := w.libraries[i]
		if l.module != required.Mod {
			return fmt.Errorf("%s/go.mod requires %s, but go.mod requires %s: make them agree",
				dir, required.Mod, l.module)
		}
		if err := w.sum(l); err != nil {
			return err
		}
		added += w.sums[l.dir]
		if err := mod.DropReplace(l.module.Path, ""); err != nil {
			return err
		}
	}
	mod.Cleanup()
	if len(mod.Replace) > 0 {
		return fmt.Errorf("%s replaces %s, which users of the module would not get: remove the line",
			mod.Syntax.Name, mod.Replace[0].Old.Path)
	}
	if added == "" {
		return nil
	}
	w.changes[path.Join(dir, "go.mod")] = modfile.Format(mod.Syntax)
	sums, err := w.read(path.Join(dir, "go.sum"))
	if err != nil {
		return err
	}
	// The go command sorts by path and then by version, and the lines of each path are in order already.
	lines := slices.Collect(strings.Lines(string(sums) + added))
	slices.SortStableFunc(lines, func(a, b string) int {
		return strings.Compare(strings.Fields(a)[0], strings.Fields(b)[0])
	})
	w.changes[path.Join(dir, "go.sum")] = []byte(strings.Join(lines, ""))
	return nil
}

// sum rewrites a library and computes its go.sum lines, unless it has already done so.
func (w *rewriter) sum(l library) error {
	if w.sums[l.dir] != "" {
		return nil
	}
	if err := w.rewrite(l.dir); err != nil {
		return err
	}
	files, err := w.moduleFiles(l.dir)
	if err != nil {
		return err
	}
	prefix := l.module.String() + "/"
	open := func(name string) (io.ReadCloser, error) { return files[strings.TrimPrefix(name, prefix)].Open() }
	var names []string
	for name := range files {
		names = append(names, prefix+name)
	}
	all, err := dirhash.Hash1(names, open)
	if err != nil {
		return err
	}
	goMod, err := dirhash.Hash1([]string{"go.mod"}, open)
	if err != nil {
		return err
	}
	key := l.module.Path + " " + l.module.Version
	w.sums[l.dir] = fmt.Sprintf("%s %s\n%s/go.mod %s\n", key, all, key, goMod)
	return nil
}

// moduleFiles returns the files that the go command will download for the module in a directory, by their paths in the
// module. Like the go command, it reads them with "git archive", because a work tree can have other line endings.
func (w *rewriter) moduleFiles(dir string) (map[string]moduleFile, error) {
	out, err := w.git("-c", "core.autocrlf=input", "-c", "core.eol=lf",
		"archive", "--format=zip", "-0", "HEAD", dir, "LICENSE")
	if err != nil {
		return nil, err
	}
	committed, err := zip.NewReader(bytes.NewReader(out), int64(len(out)))
	if err != nil {
		return nil, err
	}
	files := map[string]moduleFile{}
	for _, f := range committed.File {
		name, inModule := strings.CutPrefix(f.Name, dir+"/")
		// The go command adds the LICENSE of the repository to a module that has none.
		_, hasOwn := files[name]
		if !f.FileInfo().IsDir() && (inModule || !hasOwn) {
			files[name] = moduleFile{f, name, w.changes[f.Name]}
		}
	}
	var candidates []modzip.File
	for _, name := range slices.Sorted(maps.Keys(files)) {
		candidates = append(candidates, files[name])
	}
	checked, err := modzip.CheckFiles(candidates)
	if err != nil {
		return nil, fmt.Errorf("the go command would refuse the module in %q: %w", dir, err)
	}
	for _, omitted := range checked.Omitted { // such as symbolic links, and other modules
		delete(files, omitted.Path)
	}
	return files, nil
}

// moduleFile is a committed file. It implements [modzip.File].
type moduleFile struct {
	committed *zip.File
	path      string // in the module
	changed   []byte // the content in the release commit, or nil if that is the committed content
}

func (f moduleFile) Path() string { return f.path }

func (f moduleFile) Lstat() (fs.FileInfo, error) { return f.committed.FileInfo(), nil }

func (f moduleFile) Open() (io.ReadCloser, error) {
	if f.changed != nil {
		return io.NopCloser(bytes.NewReader(f.changed)), nil
	}
	return f.committed.Open()
}

// checkUnchanged fails if an earlier release has the same version of a library with other files. The library's tag
// would stay on that release, so users would get code that was not tested with this one, and that fails its checksum.
func (w *rewriter) checkUnchanged(l library, earlier []release) error {
	for _, r := range earlier {
		out, err := w.git("show", r.commit+":go.sum")
		if err != nil {
			return fmt.Errorf("read release %s, which needs a clone with the whole history: %w", r.version, err)
		}
		sums := string(out)
		sameVersion := strings.Contains(sums, l.module.Path+" "+l.module.Version+" ")
		if sameVersion && !strings.Contains(sums, w.sums[l.dir]) {
			return fmt.Errorf("the module %s has changed since release %s, which also has it as %s: "+
				"raise its version in its Go code and in each go.mod that requires it",
				l.dir, r.version, l.module.Version)
		}
	}
	return nil
}
