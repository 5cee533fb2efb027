// Command image writes the container image of Zue, as an archive in the OCI format. For each architecture, it contains
// only zue-server and zue-client, and runs the server as an unprivileged user. The same files give the same image, byte
// for byte.
//
//	image <output.tar> [<copyright> <program>...]
//
// Without programs, it must run at the top of the repository, and builds them with Go for amd64 and arm64.
package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"debug/elf"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"runtime"
	"slices"
	"time"
)

const (
	// user is the uid and gid as which the server runs: the conventional one for images without a user database.
	user = 65532
	// name is the name of the image after "docker load".
	name = "localhost/zue-server:latest"
	// indexType is the media type of a list of images.
	indexType = "application/vnd.oci.image.index.v1+json"
)

// architectures maps ELF machine types to the architecture names of OCI images.
var architectures = map[elf.Machine]string{elf.EM_X86_64: "amd64", elf.EM_AARCH64: "arm64"}

func main() {
	var err error
	switch args := os.Args[1:]; {
	case len(args) == 1:
		err = buildAndWrite(args[0])
	case len(args) > 2:
		err = write(args[0], args[1], args[2:])
	default:
		fmt.Fprintln(os.Stderr, "usage: image <output.tar> [<copyright> <program>...]")
		os.Exit(2)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "image:", err)
		os.Exit(1)
	}
}

// buildAndWrite builds the programs for all architectures, and writes the image.
func buildAndWrite(output string) error {
	dir, err := os.MkdirTemp("", "zue-image-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	var programs []string
	for _, architecture := range architectures {
		to := filepath.Join(dir, architecture) + "/"
		cmd := exec.Command("go", "build", "-trimpath", "-ldflags=-s", "-o", to,
			"./server/zue-server", "./client/zue-client")
		cmd.Env, cmd.Stderr = append(os.Environ(), "CGO_ENABLED=0", "GOOS=linux", "GOARCH="+architecture), os.Stderr
		if err := cmd.Run(); err != nil {
			return fmt.Errorf("build the programs for %s: %w", architecture, err)
		}
		programs = append(programs, to+"zue-server", to+"zue-client")
	}
	return write(output, "tools/packaging/debian/copyright", programs)
}

// write writes an image archive with the given binaries to output. It reads their architectures from their ELF headers.
func write(output, copyright string, programs []string) error {
	license, err := os.ReadFile(copyright)
	if err != nil {
		return err
	}
	byArchitecture := map[string][]file{}
	for _, program := range programs {
		data, err := os.ReadFile(program)
		if err != nil {
			return err
		}
		header, err := elf.NewFile(bytes.NewReader(data))
		if err != nil || architectures[header.Machine] == "" || header.Section(".interp") != nil {
			return fmt.Errorf("%s: must be a static program for Linux on amd64 or arm64", program)
		}
		architecture := architectures[header.Machine]
		binary := file{name: "usr/bin/" + filepath.Base(program), mode: 0o755, data: data}
		byArchitecture[architecture] = append(byArchitecture[architecture], binary)
	}
	return os.WriteFile(output, build(byArchitecture, license), 0o644)
}

// blobs collects the content-addressed files of an OCI image, which are named after their SHA-256 digests.
type blobs []file

// add adds a blob, and returns its descriptor and its path.
func (b *blobs) add(mediaType string, data []byte) (descriptor object, name string) {
	digest := fmt.Sprintf("%x", sha256.Sum256(data))
	name = path.Join("blobs/sha256", digest)
	*b = append(*b, file{name: name, mode: 0o644, data: data})
	return object{"mediaType": mediaType, "digest": "sha256:" + digest, "size": len(data)}, name
}

// build returns the tar archive of a multi-platform image. programs maps each architecture to its binaries.
func build(programs map[string][]file, license []byte) []byte {
	var all blobs
	var manifests, forDocker []object
	for _, architecture := range slices.Sorted(maps.Keys(programs)) {
		files := layer(programs[architecture], license)
		layer, layerPath := all.add("application/vnd.oci.image.layer.v1.tar+gzip", compress(files))
		config, configPath := all.add("application/vnd.oci.image.config.v1+json",
			encode(configuration(architecture, files)))
		const manifestType = "application/vnd.oci.image.manifest.v1+json"
		manifest, _ := all.add(manifestType, encode(object{
			"schemaVersion": 2,
			"mediaType":     manifestType,
			"config":        config,
			"layers":        []object{layer},
		}))
		manifest["platform"] = object{"os": "linux", "architecture": architecture}
		manifests = append(manifests, manifest)
		if architecture == runtime.GOARCH {
			forDocker = []object{{"Config": configPath, "RepoTags": []string{name}, "Layers": []string{layerPath}}}
		}
	}
	index, _ := all.add(indexType, encode(object{"schemaVersion": 2, "mediaType": indexType, "manifests": manifests}))
	// Podman and Docker look for the name in different annotations.
	index["annotations"] = object{"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name}
	return archive(append([]file{
		{name: "oci-layout", mode: 0o644, data: encode(object{"imageLayoutVersion": "1.0.0"})},
		{name: "index.json", mode: 0o644, data: encode(object{"schemaVersion": 2, "manifests": []object{index}})},
		// Without containerd, Docker reads only this file, which can name only one architecture.
		{name: "manifest.json", mode: 0o644, data: encode(forDocker)},
	}, all...))
}

// layer returns the only layer of an image: the programs, their license, and the directories to which the server may
// write.
func layer(programs []file, license []byte) []byte {
	var files []file
	for _, dir := range []string{
		"usr/", "usr/bin/", "usr/share/", "usr/share/doc/", "usr/share/doc/zue-server/", "var/", "var/lib/",
	} {
		files = append(files, file{name: dir, mode: 0o755})
	}
	return archive(slices.Concat(files, programs, []file{
		{name: "tmp/", mode: 0o1777},
		{name: "usr/share/doc/zue-server/copyright", mode: 0o644, data: license},
		{name: "var/lib/zue/", mode: 0o750, owner: user},
	}))
}

func compress(data []byte) []byte {
	var b bytes.Buffer
	z := gzip.NewWriter(&b)
	_, err := z.Write(data)
	must(errors.Join(err, z.Close()))
	return b.Bytes()
}

// configuration returns the OCI image configuration for one architecture. files is the image's layer, uncompressed.
func configuration(architecture string, files []byte) object {
	return object{
		"architecture": architecture, "os": "linux",
		"config": object{
			"User":       fmt.Sprintf("%d:%d", user, user),
			"Entrypoint": []string{"/usr/bin/zue-server"},
			"Env": []string{
				"PATH=/usr/bin", "ZUE_LISTEN=0.0.0.0", "ZUE_DATA_DIR=/var/lib/zue", "ZUE_NODES=localhost:9000",
			},
			"ExposedPorts": object{"9000/tcp": object{}},
			"Volumes":      object{"/var/lib/zue": object{}},
			// Docker's extension of the format.
			"Healthcheck": object{
				"Test":        []string{"CMD", "zue-server", "health"},
				"Interval":    5 * time.Second,
				"StartPeriod": 5 * time.Minute,
			},
		},
		"rootfs": object{"type": "layers", "diff_ids": []string{fmt.Sprintf("sha256:%x", sha256.Sum256(files))}},
	}
}

// object is a JSON object.
type object map[string]any

// encode returns v as JSON, with sorted keys.
func encode(v any) []byte {
	b, err := json.Marshal(v)
	must(err)
	return b
}

// file is a file of a tar archive, or a directory if its name ends with a slash.
type file struct {
	name  string
	mode  int64
	owner int
	data  []byte
}

// archive returns a tar archive of the files. It sets no modification times, so that the result is reproducible.
func archive(files []file) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, f := range files {
		header := &tar.Header{Name: f.name, Mode: f.mode, Uid: f.owner, Gid: f.owner, Size: int64(len(f.data))}
		must(w.WriteHeader(header))
		_, err := w.Write(f.data)
		must(err)
	}
	must(w.Close())
	return b.Bytes()
}

// must panics at an error that only a bug can cause: the image is built in memory, with fixed names and types.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
