package main

import (
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

const libraryDir = "storage/libzue"

// buildLibrary builds libzue only for this machine, because any other platform would need a C cross-compiler.
func (b *builder) buildLibrary() error {
	if !slices.Contains(b.linuxPlatforms(), host) {
		log.Printf("leaving out libzue, because this machine (%s) is not one of the selected Linux platforms", host)
		return nil
	}
	library, err := b.compileLibrary()
	if err != nil {
		return err
	}
	files, err := b.libraryFiles(library, "/usr/local", "lib")
	if err != nil {
		return err
	}
	files = append(files, b.documentation("libzue")...)
	if err := b.writeArchive(fmt.Sprintf("libzue-%s-%s", b.version, host), files); err != nil {
		return err
	}
	for _, f := range formats {
		files, err := b.libraryFiles(library, "/usr", f.libraryDirs[host.arch])
		if err != nil {
			return err
		}
		if err := b.writePackage(f, host, libraryPackage(f), files); err != nil {
			return err
		}
	}
	return nil
}

// compileLibrary returns libzue.a. Like the Bazel target //:libzue, it is one object whose only global symbols are the
// functions in zue.h, because the symbols of Go and cgo could conflict with those of a program.
func (b *builder) compileLibrary() ([]byte, error) {
	log.Printf("compiling libzue for %s", host)
	build := b.goCommand(host, "build", "-buildmode=c-archive", "-o", filepath.Join(b.work, "raw.a"), "./"+libraryDir)
	build.Env = append(build.Env, "CGO_ENABLED=1")
	if _, err := output(build); err != nil {
		return nil, err
	}
	for _, line := range []string{
		"ld -r -d -o raw.o --whole-archive raw.a",
		"objcopy --wildcard --keep-global-symbol=!zue_internal_* --keep-global-symbol=zue_* raw.o zue.o",
		"ar rcsD libzue.a zue.o",
	} {
		args := strings.Fields(line)
		cmd := exec.Command(args[0], args[1:]...)
		cmd.Dir = b.work
		if _, err := output(cmd); err != nil {
			return nil, err
		}
	}
	return os.ReadFile(filepath.Join(b.work, "libzue.a"))
}

// libraryFiles returns the library, its header and its file for pkg-config, for an installation below prefix.
func (b *builder) libraryFiles(library []byte, prefix, libDir string) ([]file, error) {
	header, err := b.read(libraryDir + "/zue.h")
	if err != nil {
		return nil, err
	}
	version, err := b.find(libraryDir+"/zue.h", `#define ZUE_VERSION "(.+?)"`)
	if err != nil {
		return nil, err
	}
	template, err := b.read(libraryDir + "/zue.pc.in")
	if err != nil {
		return nil, err
	}
	fill := strings.NewReplacer("@PREFIX@", prefix, "@VERSION@", version, "${prefix}/lib", "${prefix}/"+libDir)
	return []file{
		plain("include/zue.h", header),
		plain(libDir+"/libzue.a", library),
		plain(libDir+"/pkgconfig/zue.pc", []byte(fill.Replace(string(template)))),
	}, nil
}
