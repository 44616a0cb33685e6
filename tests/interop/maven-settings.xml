<?xml version="1.0" encoding="UTF-8"?>
<!-- The POMs of some dependencies name further repositories. This mirror keeps Maven at its usual one. -->
<settings xmlns="http://maven.apache.org/SETTINGS/1.0.0">
  <mirrors>
    <mirror><id>central</id><mirrorOf>*</mirrorOf><url>https://repo.maven.apache.org/maven2</url></mirror>
  </mirrors>
</settings>
