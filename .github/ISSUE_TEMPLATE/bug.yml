name: Bug report
description: Report something that does not work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report vulnerabilities here. Use *Report a vulnerability* on the *Security* tab.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands that you ran and their output. If Docker Compose behaves differently, say how.
    validations:
      required: true
  - type: textarea
    id: file
    attributes:
      label: Compose file or job file
      description: The smallest one that shows the problem, without passwords.
      render: yaml
  - type: textarea
    id: status
    attributes:
      label: Output of cube version and cube status
      render: text
    validations:
      required: true
  - type: textarea
    id: hosts
    attributes:
      label: Hosts
      description: How many there are, their distribution and Docker version, and where they run.
  - type: textarea
    id: bundle
    attributes:
      label: Debug bundle
      description: If you can, attach the file that `cube debug bundle` writes. Look through it first, because issues are public.
