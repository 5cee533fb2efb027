package main

import (
	"archive/tar"
	"bytes"
	"errors"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/klauspost/compress/gzip"
)

// file is a file of an archive or a package, or a directory if its name ends with a slash. It takes nothing but its
// content from the disk, so that neither the umask nor the user nor the time of a build can change the result.
type file struct {
	name  string
	mode  int64
	owner int
	data  []byte
}

// plain returns a file that belongs to root, and that everyone may read.
func plain(name string, data []byte) file { return file{name: name, mode: 0o644, data: data} }

// below returns the files with their names moved into a directory.
func below(dir string, files []file) []file {
	files = slices.Clone(files)
	for i := range files {
		files[i].name = dir + "/" + files[i].name
	}
	return files
}

// withDirectories adds the directories that lead to the files, and sorts the result, so that parents come first.
func withDirectories(files []file) []file {
	byName := map[string]file{}
	for _, f := range files {
		for dir := path.Dir(strings.TrimSuffix(f.name, "/")); dir != "."; dir = path.Dir(dir) {
			byName[dir+"/"] = file{name: dir + "/", mode: 0o755}
		}
	}
	for _, f := range files {
		byName[f.name] = f
	}
	return slices.SortedFunc(maps.Values(byName), func(a, b file) int { return strings.Compare(a.name, b.name) })
}

// archive returns a tar archive of the files, which all have the given modification time.
func archive(files []file, modified time.Time) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, f := range files {
		must(w.WriteHeader(&tar.Header{
			Name: f.name, Mode: f.mode, Uid: f.owner, Gid: f.owner, Size: int64(len(f.data)), ModTime: modified,
		}))
		_, err := w.Write(f.data)
		must(err)
	}
	must(w.Close())
	return b.Bytes()
}

// compress uses a faster gzip than the standard library's, because a release compresses 400 MB with it.
func compress(data []byte) []byte {
	var b bytes.Buffer
	z := gzip.NewWriter(&b)
	_, err := z.Write(data)
	must(errors.Join(err, z.Close()))
	return b.Bytes()
}

// must panics at an error that only a bug can cause, such as one of writing to memory.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
