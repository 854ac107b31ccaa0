// The load of a command-line tool. The arguments after the options are its command.

package main

import (
	"bytes"
	"flag"
	"log"
	"os/exec"
)

// commands run one after the other. Each must succeed, and print -expect at least -count times.
func commands(isOnce bool) load {
	words := flag.Args()
	if len(words) == 0 || *clients != 1 {
		log.Fatal("this operation needs -clients 1, and a command after the options")
	}

	var output bytes.Buffer
	runs := repeat(func(int) {
		output.Reset()
		command := exec.Command(words[0], words[1:]...)
		command.Stdout = &output
		command.Stderr = &output
		if err := command.Run(); err != nil {
			log.Fatalf("%s: %v: %s", command, err, output.Bytes()[max(0, output.Len()-500):])
		}
		expectText(output.Bytes(), *expected, *count)
	})
	runs.isOnce = isOnce
	return runs
}
